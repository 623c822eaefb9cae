// Load over time. mosixd supplies the history from before the page was opened.

const STEP_MS = 5000;
const MAX_STEPS = 180;

/** Node name to figures, newest last. */
let loads = new Map();
let lastMs = 0;

/** Records the current load, at most once per step. */
export function remember({ time_ms, nodes, history }) {
  if (history) loads = new Map(Object.entries(history.loads));
  else if (time_ms - lastMs < STEP_MS) return;
  else {
    loads = new Map(nodes.map(({ name, load }) => [name, [...(loads.get(name) ?? []), load].slice(-MAX_STEPS)]));
  }
  lastMs = time_ms;
}

/** Path of an area below figures that end at the right edge of a box of `width` by 100. */
function area(figures, top, width) {
  if (!figures.length) return "";
  const x = (at) => (width * (MAX_STEPS - figures.length + at + 1)) / MAX_STEPS;
  const points = figures.map((figure, at) => `${x(at).toFixed(1)},${(100 - (100 * Math.min(figure, top)) / top).toFixed(1)}`);
  return `M${x(0).toFixed(1)},100L${points.join("L")}V100Z`;
}

/** Load of one node, where half of the height is all of its CPUs. */
export const trace = ({ name, cpus }) => area(loads.get(name) ?? [], 2 * Math.max(cpus, 1), 100);

/** Load of the whole cluster, its CPUs, and moves. */
export function drawLoad({ nodes, time_ms }, events) {
  const sum = (figures) => figures.reduce((all, figure) => all + figure, 0);
  const steps = Math.max(0, ...[...loads.values()].map((figures) => figures.length));
  const totals = Array.from({ length: steps }, (_, at) => sum([...loads.values()].map((figures) => figures.at(at - steps) ?? 0)));
  const [cpus, load] = [sum(nodes.map((node) => node.cpus)), sum(nodes.map((node) => node.load))];
  const top = 1.15 * Math.max(cpus, load, ...totals, 1);
  const chart = document.getElementById("load-chart");
  const level = (100 - (100 * cpus) / top).toFixed(1);
  const marks = events.filter(({ event }) => ["moved", "arrived", "left"].includes(event)).map((event) => 1000 - (time_ms - event.time_ms) / (STEP_MS * MAX_STEPS / 1000));
  const paths = { ".area": area(totals, top, 1000), ".cpus": `M0,${level}H1000`, ".moves": marks.filter((x) => x > 0).map((x) => `M${x.toFixed(1)},100V88`).join("") };
  for (const [selector, path] of Object.entries(paths)) chart.querySelector(selector).setAttribute("d", path);
  const now = `${load.toFixed(1)} on ${cpus} CPUs`;
  document.getElementById("load-now").textContent = now;
  document.getElementById("load-from").textContent = `${Math.round((STEP_MS * MAX_STEPS) / 60000)} min ago`;
  chart.setAttribute("aria-label", `Load ${now}; maximum ${Math.max(load, ...totals).toFixed(1)} in the last 15 minutes`);
}
