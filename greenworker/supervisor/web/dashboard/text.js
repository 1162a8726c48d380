// Elements, and the text in them.

const INTERVAL = 2_000; // milliseconds between polls
const RETRY_INTERVAL = 5_000; // milliseconds between polls while the server is unreachable
const ANSWER_TIMEOUT = 15_000;
const TOAST_TIME = 8_000; // how long the result of a command is shown, at least
const READING_TIME = 80; // for each character of a longer one
const DOUBLE_CLICK_TIME = 700;
const FRESH = 15; // seconds for which figures are shown without their age
const COLLAPSED_ROWS = 10; // rows of a table that shares its view, until it is expanded
const MAX_ROWS = 100; // of a list of tasks
const MAX_LETTERS = 500;

const find = id => document.getElementById(id);

/** Create an element. String children become text nodes, never markup. */
function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Create an SVG element. */
function draw(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const RTL = "\\p{sc=Arabic}\\p{sc=Hebrew}\\p{sc=Nko}\\p{sc=Syriac}\\p{sc=Thaana}";
const RTL_RUN = new RegExp(`([${RTL}](?:[^\\p{L}\\n]*[${RTL}])*)`, "u");

/** Escape the characters that would reverse the rest of a line. */
const visible = text => String(text ?? "").replace(/[\u202a-\u202e\u2066-\u2069]/g,
  character => `\\u${character.charCodeAt(0).toString(16)}`);

/** Return the nodes of a text. Right-to-left script is isolated, or it would take the numbers next to it along. */
const textNodes = text => visible(text).split(RTL_RUN).map((part, index) => index % 2 ? make("bdi", {}, part) : part);

/** Set an element's text only if it has changed, so that a selection survives a refresh. */
function setText(element, text) {
  if (element.textContent !== visible(text)) element.replaceChildren(...textNodes(text).filter(Boolean));
}

const NAME_BREAK = /(?<=\w[._@/:-])(?!\s|(?<=\d[.:])\d)|(?<=[a-z])(?=[A-Z][a-z])/; // not within 1.5 or --flag

/** Like setText, for a name: allow line breaks after dots and other separators, and within CamelCase. */
function setName(element, name) {
  if (element.textContent === visible(name)) return;
  const breakable = text => text.split(NAME_BREAK).flatMap((part, index) => index ? [make("wbr"), part] : part);
  element.replaceChildren(...textNodes(name).flatMap(node => typeof node === "string" ? breakable(node) : node));
}

// --- Formatting. Unknown values become empty strings -----------------------------------------------------------------

const grouped = new Intl.NumberFormat("en", {maximumFractionDigits: 0});
const count = number => number == null ? "" : grouped.format(number);
const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;
const rate = number => number == null ? "" : `${number < 10 ? +number.toFixed(1) : count(number)}/s`;
const bytes = number => number == null ? "" : `${count(number / 2 ** 20)} MiB`;
const percent = share => share == null ? "" : `${Math.round(share * 100)} %`;
const clock = time => new Date(time * 1000).toLocaleTimeString("en-GB");

/** Format a time as the commands print and accept it, in the browser's zone: 2026-12-24T21:00:00+01:00. */
function day(time) {
  if (!time) return "";
  const date = new Date(time);
  const offset = date.toLocaleString("en", {timeZoneName: "longOffset"}).split("GMT")[1] || "+00:00";
  return date.toLocaleString("sv").replace(" ", "T") + offset;
}

/** Say so if the wait of a run, or of some of `runs`, leaves out the time in the queue. */
function wait(seconds, {runs = 1, wait_error: error, stamped = Number(error != null)}) {
  if (seconds == null || stamped >= runs) return duration(seconds);
  return `${duration(seconds)} ${stamped ? "or more" : "in worker"}`;
}

function duration(seconds) {
  if (seconds == null) return "";
  if (seconds < .01) return `${+(seconds * 1000).toFixed(1)} ms`;
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${+seconds.toFixed(1)} s`;
  if (seconds < 100) return `${Math.round(seconds)} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 100) return `${minutes} min`;
  const hours = Math.round(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

/** Word a lower bound, which must not be rounded up. */
function atLeast(seconds) {
  const [size, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `at least ${Math.floor(seconds / size)} ${unit}`;
}

function relative(time) {
  const ahead = Math.round(time - latest.time);
  return !time ? "" : !ahead ? "now" : ahead > 0 ? `in ${duration(ahead)}` : `${duration(-ahead)} ago`;
}

/** Like `relative`, for what has happened. It may be newer than the latest status, whose time is our clock. */
const ago = time => relative(Math.min(time, latest.time));

const sum = (rows, of) => rows.reduce((total, row) => total + (of(row) ?? 0), 0);
const sentence = text => /[.?!]$/.test(text) ? text : `${text}.`;

/** Drop the host name, which is the same for all processes. */
const short = node => node.split("@")[0];
