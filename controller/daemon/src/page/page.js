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

/** Own processes and guests in one form. */
function allProcesses({ this_node, processes = [], guests = [] }) {
  const own = processes.map((row) => ({ ...row, home: this_node, key: row.pid }));
  const others = guests.map((row) => ({ ...row, node: this_node, state: "guest", pid: row.home_pid, key: row.pid }));
  return [...own, ...others];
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
    const texts = [row.command, row.pid, row.home, row.node, state, orDash(row.cpu_s, seconds), bytes(row.rss_bytes), orDash(row.moves, String), seconds(row.since_s)];
    texts.forEach((text, at) => write(line.cells[at], String(text)));
    line.dataset.where = row.state === "guest" ? "guest" : row.node === row.home ? "home" : "away";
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
