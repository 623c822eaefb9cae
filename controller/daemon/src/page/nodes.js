// Nodes as cards with their processes, and the animation of moves.

import { trace } from "./charts.js";
import { copy, loans, sync, write } from "./dom.js";

/** Minimum number of nodes, card size, and maximum number of processes on a card. */
const SIZES = [[41, "small", 8], [13, "medium", 6], [0, "large", 8]];
const FLIGHT_MS = 1400;
const TRAIL_MS = 8000;
const MAX_TRAILS = 40;
const BEND = 0.2;

const list = document.getElementById("nodes");
const sky = document.getElementById("sky");
const trails = document.getElementById("trails");
const isCalm = matchMedia("(prefers-reduced-motion: reduce)");

const cardOf = (name) => list.querySelector(`[data-key="${CSS.escape(name)}"] .node`);

/** A node's state, its numbers of guests and moved processes, and the memory that it lends or borrows. */
function note({ name, state, guests, away, paging }, thisNode) {
  const notes = { closed: "accepts no guests", silent: "not responding", unknown: "no contact yet" };
  const counts = [[guests, guests === 1 ? "guest" : "guests"], [away, "away"]].filter(([count]) => count).map((words) => words.join(" "));
  return [name === thisNode && "this node", notes[state], ...counts, ...loans(paging)].filter(Boolean).join(", ");
}

function showJobs(parent, jobs, others, most) {
  const hidden = Math.max(0, jobs.length - most);
  const rest = others + hidden;
  const items = [...jobs.slice(0, most), ...(rest ? [{ key: "others", rest }] : [])];
  sync(parent, items, (job) => job.key, () => document.createElement("span"), (item, job) => {
    item.className = job.rest ? "job others" : `job ${job.state === "guest" ? "guest" : "own"}`;
    item.classList.toggle("moving", job.state === "moving");
    write(item, job.rest ? `+${job.rest}` : job.command);
    item.title = job.rest ? `${job.rest} more runnable processes` : `${job.command}, PID ${job.pid} on ${job.home}`;
  });
}

/** Shows all cards; `select` is called with the name of one that was chosen. */
export function showNodes({ nodes, this_node }, processes, selected, select) {
  const [, size, most] = SIZES.find(([from]) => nodes.length >= from);
  list.dataset.size = size;
  const make = ({ name }) => {
    const card = copy("node-template");
    card.firstElementChild.addEventListener("click", () => select(name));
    return card;
  };
  const jobsOf = Map.groupBy(processes, (process) => process.node);
  sync(list, nodes, (node) => node.name, make, (item, node) => {
    const [card, { name, load, cpus, state }] = [item.firstElementChild, node];
    const part = (selector) => card.querySelector(selector);
    const jobs = jobsOf.get(name) ?? [];
    const others = Math.max(0, Math.round(load) - jobs.length);
    const isKnown = node.age_s !== null;
    card.dataset.state = state;
    card.setAttribute("aria-pressed", name === selected);
    write(part(".name"), name);
    write(part(".load"), isKnown ? `${load.toFixed(1)} / ${cpus}` : "");
    write(part(".note"), note(node, this_node));
    // Busy CPUs, and processes that wait for one.
    const all = Math.max(load, cpus, 1);
    part(".busy").style.width = `${(100 * Math.min(load, cpus)) / all}%`;
    part(".waiting").style.width = `${(100 * Math.max(0, load - cpus)) / all}%`;
    part(".trace path").setAttribute("d", trace(node));
    showJobs(part(".jobs"), jobs, others, most);
    const [freeGib, totalGib] = [node.memory_free_bytes, node.memory_total_bytes].map((bytes) => bytes / 2 ** 30);
    part(".used").style.width = `${totalGib && 100 * (1 - freeGib / totalGib)}%`;
    write(part(".amount"), isKnown ? `${(totalGib - freeGib).toFixed(1)} / ${totalGib.toFixed(1)} GiB` : "");
    const free = `${freeGib.toFixed(1)} of ${totalGib.toFixed(1)} GiB free`;
    const words = isKnown ? `${load.toFixed(1)} runnable processes on ${cpus} CPUs, ${free}` : "no data";
    card.title = `${name}: ${words}`;
    card.setAttribute("aria-label", [name, words, note(node, this_node)].filter(Boolean).join(", "));
  });
  // The Tab key reaches one card, and the arrow keys the others.
  if (!list.querySelector('[tabindex="0"]')) list.querySelector(".node")?.setAttribute("tabindex", 0);
}

/** Arrow keys go to the nearest card in that direction. */
list.addEventListener("keydown", (event) => {
  const ways = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };
  const way = ways[event.key];
  const from = event.target.closest(".node");
  if (!way || !from) return;
  event.preventDefault();
  const centre = (card) => [card.parentElement.offsetLeft + card.offsetWidth / 2, card.parentElement.offsetTop + card.offsetHeight / 2];
  const [x, y] = centre(from);
  const distances = [...list.querySelectorAll(".node")].map((card) => {
    const [dx, dy] = [centre(card)[0] - x, centre(card)[1] - y];
    const [ahead, aside] = way[0] ? [dx * way[0], dy] : [dy * way[1], dx];
    return [ahead > 1 ? ahead + 3 * Math.abs(aside) : Infinity, card];
  });
  const [distance, nearest] = distances.reduce((best, other) => (other[0] < best[0] ? other : best));
  if (distance === Infinity) return;
  from.tabIndex = -1;
  nearest.tabIndex = 0;
  nearest.focus();
});

/** Shows a move that has just happened: a trail, and the process on its way. */
export function fly({ from, to, command }) {
  const [source, target] = [cardOf(from), cardOf(to)];
  if (!source || !target || source === target || trails.childElementCount >= MAX_TRAILS) return;
  const box = sky.getBoundingClientRect();
  const middle = (card) => {
    const { left, top, width, height } = card.getBoundingClientRect();
    return [left - box.left + width / 2, top - box.top + height / 2];
  };
  const [[x1, y1], [x2, y2]] = [middle(source), middle(target)];
  // The path bends to the left, so that moves in opposite directions do not overlap.
  const bend = [(x1 + x2) / 2 + BEND * (y2 - y1), (y1 + y2) / 2 - BEND * (x2 - x1)];
  const path = `M${x1},${y1}Q${bend} ${x2},${y2}`;
  const trail = trails.appendChild(document.createElementNS(trails.namespaceURI, "path"));
  trail.setAttribute("d", path);
  trail.setAttribute("marker-end", "url(#arrow)");
  trail.animate({ opacity: [1, 0.8, 0] }, TRAIL_MS).finished.then(() => trail.remove());
  if (isCalm.matches) return;
  const traveller = sky.appendChild(document.createElement("span"));
  traveller.className = "job own";
  traveller.textContent = command;
  traveller.style.offsetPath = `path("${path}")`;
  const flight = traveller.animate({ offsetDistance: ["0%", "100%"] }, { duration: FLIGHT_MS, easing: "ease-in-out" });
  flight.finished.then(() => traveller.remove());
}
