// Helpers that update the page without losing the reader's focus or selection.

/** Sets an element's text only if it has changed. */
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Keeps a process name from reordering its line: replaces the controls for that, and isolates words in right-to-left scripts. */
export const inOrder = (text) => text.replace(/\p{Bidi_Control}/gu, "?").replace(/[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]+/g, "\u2068$&\u2069");

/** Copy of a template's only element. */
export const copy = (id) => document.getElementById(id).content.firstElementChild.cloneNode(true);

/** Makes the children of `parent` those of `items`. An existing item keeps its element, focus and animations. */
export function sync(parent, items, keyOf, make, update) {
  const old = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  for (const item of items) {
    const key = String(keyOf(item));
    const child = old.get(key) ?? make(item);
    old.delete(key);
    child.dataset.key = key;
    update(child, item);
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
  }
  old.forEach((child) => child.remove());
}

export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; count >= 1023.95 && unit < units.length - 1; unit++) count /= 1024;
  return `${count.toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

/** What a node or a process lends and borrows, as a list of phrases. */
export function loans({ lent_bytes, borrowed_bytes, faults_per_s } = {}) {
  return [lent_bytes && `lends ${bytes(lent_bytes)}`, borrowed_bytes && `borrows ${bytes(borrowed_bytes)}, ${faults_per_s} faults/s`].filter(Boolean);
}
