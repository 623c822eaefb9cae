// Asks mosixd for the state of the cluster every second, and shows it. The page is read-only.

import { drawLoad, remember } from "./charts.js";
import { bytes, copy, inOrder, loans, sync, write } from "./dom.js";
import { fly, showNodes } from "./nodes.js";

const PERIOD_MS = 1000;
/** After a longer pause, the full state is requested again. */
const FRESH_MS = 15000;
const MAX_EVENTS = 100;
const MAX_PROCESSES = 200;

const $ = (selector) => document.querySelector(selector);

/** Newest first. */
let events = [];
/** Last event number, mosixd version and time of the last answer. */
let [last, version, answeredMs] = [0, null, 0];
/** Name of the node whose processes and events are shown; null: all. */
let selected = null;
let state = null;

function seconds(value) {
  if (value < 59.95) return `${value.toFixed(1)} s`;
  const [minutes, hours] = [Math.floor(value / 60), Math.floor(value / 3600)];
  if (hours < 1) return `${minutes} min`;
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} days`;
}

/** The processes and parked jobs of all homes in one form, by user. A guest is shown even if its home does not answer. */
function allProcesses({ this_node, processes = [], guests = [], homes = [] }) {
  const rows = new Map();
  const add = (row) => rows.set(`${row.home} ${row.job ?? row.pid}`, row);
  for (const { name, processes, jobs } of homes) {
    if (name !== this_node) processes.forEach((row) => add({ ...row, home: name }));
    const parked = jobs.filter((job) => job.state === "parked");
    parked.forEach((job) => add({ ...job, command: `${job.command} (job ${job.job})`, home: name, node: "-", pid: "-" }));
  }
  processes.forEach((row) => add({ ...row, home: this_node }));
  guests.forEach((row) => add({ ...row, node: this_node, state: "guest", pid: row.home_pid }));
  const users = new Map(homes.map(({ name, users }) => [name, users]));
  const all = [...rows].map(([key, row]) => ({ ...row, key, user: users.get(row.home)?.[row.uid] ?? row.uid }));
  return all.sort((one, other) => one.uid - other.uid);
}

/** Adds new events, and drops the start event of each move that has ended. */
function keepEvents(news) {
  const isEnd = (event) => event.event === "moved" || event.event === "move_failed";
  const ended = new Set(news.filter(isEnd).map((event) => event.id));
  events = [...news.reverse(), ...events].filter((event) => event.event !== "move_began" || !ended.has(event.id)).slice(0, MAX_EVENTS);
}

function showEvents() {
  const isAbout = ({ name, home, from, to }) => !selected || [name, home, from, to].includes(selected);
  const shown = events.filter((event) => isAbout(event) && ($("#all-events").checked || !event.is_detail));
  const time = (ms) => new Date(ms).toLocaleTimeString([], { hour12: false });
  sync($("#events ol"), shown, (event) => event.seq, () => copy("event-template"), (item, event) => {
    item.dataset.kind = event.event;
    write(item.firstElementChild, time(event.time_ms));
    write(item.lastElementChild, event.sentence);
  });
}

function showProcesses(processes) {
  const shown = processes.filter(({ home, node }) => !selected || home === selected || node === selected);
  const orDash = (value, words) => (value === undefined ? "-" : words(value));
  sync($("#processes tbody"), shown.slice(0, MAX_PROCESSES), (row) => row.key, () => copy("process-template"), (line, row) => {
    const state = [row.state, ...loans(row.paging)].join(", ");
    const texts = [row.command, row.user, row.pid, row.home, row.node, state, orDash(row.cpu_s, seconds), orDash(row.rss_bytes, bytes), orDash(row.moves, String), orDash(row.since_s, seconds)];
    texts.forEach((text, at) => write(line.cells[at], String(text)));
    line.dataset.where = row.state === "guest" ? "guest" : row.node === row.home || row.job ? "home" : "away";
  });
  $("#no-processes").hidden = shown.length > 0;
  const more = shown.length - MAX_PROCESSES;
  write($("#processes .about"), (selected ? `on or from ${selected}` : "") + (more > 0 ? ` (${more} more are not shown)` : ""));
}

function show() {
  if (!state) return;
  const processes = allProcesses(state);
  document.title = `${state.this_node} - MOSIX`;
  write($("#this-node"), state.this_node);
  write($("#health"), state.health);
  drawLoad(state, events);
  showNodes(state, processes, selected, select);
  write($("#events .about"), selected ? `about ${selected}` : "");
  showEvents();
  showProcesses(processes);
}

/** Selecting a node again shows all. */
function select(name) {
  selected = name === selected ? null : name;
  show();
}

async function ask() {
  const isWhole = Date.now() - answeredMs > FRESH_MS;
  const answer = await fetch(isWhole ? "state" : `state?after=${last}`, { signal: AbortSignal.timeout(5000) });
  if (!answer.ok) throw new Error(await answer.text());
  const news = JSON.parse(inOrder(await answer.text()));
  // After an upgrade of mosixd.
  if (version && version !== news.version) location.reload();
  // A new event log restarts its numbers at 1.
  if (isWhole || news.last < last) events = [];
  ({ last, version } = state = news);
  answeredMs = Date.now();
  remember(state);
  const moves = news.events.filter((event) => ["moved", "arrived", "left"].includes(event.event));
  keepEvents(news.events);
  show();
  if (!isWhole) moves.forEach(fly);
}

async function live() {
  if (!document.hidden) {
    try {
      await ask();
      write($("#link"), "live");
      document.body.dataset.link = "live";
    } catch (error) {
      console.debug(error);
      if (document.body.dataset.link !== "lost") write($("#link"), `no answer since ${new Date().toLocaleTimeString([], { hour12: false })}, retrying`);
      document.body.dataset.link = "lost";
    }
  }
  setTimeout(live, PERIOD_MS);
}

$("#all-events").addEventListener("change", showEvents);
addEventListener("keydown", (event) => {
  if (event.key === "Escape" && selected) select(selected);
});
live();
