// The choice of the view, and the search.

const links = [...document.querySelectorAll("nav a")];
const linked = () => (links.find(link => link.hash === location.hash.split("?")[0]) ?? links[0]).hash.slice(1);
const view = () => location.hash.startsWith(TASK_PAGE) ? "task" : linked();

/** Show the view that the address names, and fetch its data. */
function showView() {
  for (const link of links) {
    const current = link.hash === `#${view()}`;
    link.ariaCurrent = current ? "page" : null;
    find(`${link.hash.slice(1)}-view`).hidden = !current;
  }
  if (view() === "tasks") {
    for (const [name, id] of Object.entries(FILTERS)) find(id).value = searched()[name] ?? "";
  }
  find("task-view").hidden = view() !== "task";
  find("summary").classList.toggle("brief", view() !== "overview");
  if (latest) showList();
  if (latest && view() === "errors") showKept(true);
  poll();
}

let lists = 0; // requests for a list so far; only the answer to the latest is shown

/** Fetch the current view's list of tasks, if it has one. This asks every node, so it is not polled. */
async function showList() {
  if (view() === "task") return showTaskPage();
  if (view() === "performance") return showPerformance();
  const table = {tasks: found, delayed}[view()];
  if (!table) return;
  if (table === delayed) showKeys();
  const text = table === found ? searched().search : "";
  const note = find(`${table.element.id}-note`);
  const number = ++lists;
  setText(note, "asking all nodes…");
  await attempt(async () => {
    const answer = await request(table === found ? searchPath() : "delayed");
    const {tasks: listed, notes = []} = answer;
    if (number !== lists) return;
    const all = table === delayed && latest.delayed > listed.length ? ` of ${count(latest.delayed)}` : "";
    const parked = all ? "; tasks that wait for a limit are counted by key, and paused ones in the overview" : "";
    const without = celeryNodes().length ? "; tasks on Celery's nodes are found only by their full id" : "";
    const summary = `${count(listed.length)}${all} listed at ${clock(latest.time)}${parked}${without}`;
    const {task, key, seconds, until, page} = searched();
    const isPartial = !latest.detailed && (task || key || seconds || until || page);
    if (isPartial) notes.push(needsToken("apply all filters of this address").slice(0, -1));
    setText(note, [summary, ...notes].join(". "));
    Object.assign(find("found-older"), {hidden: !answer.next_page, onclick: () => turnTo(answer.next_page)});
    Object.assign(find("found-latest"), {hidden: !page, onclick: () => turnTo("")});
    const waiting = counted(sum(latest.queues, queue => queue.depth), "task is", "tasks are");
    const unsearched = `Queues are not searched; ${waiting} in them. Nor are dead letters and stored results.`;
    const none = text && !answer.is_stored ? `No node remembers ${text}.` : "No task matches.";
    const extent = "is_stored" in answer ? ` ${extentOf(answer)}` : "";
    setText(table.empty, text || extent ? `${none}${keyHint(key, text)}${extent} ${unsearched}` : "");
    table.fill(listed);
  }, error => {
    if (number !== lists) return;
    setText(note, error);
    setText(table.empty, "");
    table.fill([]);
    find("found-older").hidden = true;
  });
}

/** Say how keys are written, after a search for one has found nothing. `text` is that of the search box. */
function keyHint(key = "", text = "") {
  const hasSpaces = /^[\w.-]+(\s+=|=\s)/;
  if (hasSpaces.test(key) || hasSpaces.test(text)) return " A key has no spaces around its =, as in customer=acme.";
  if (!key) return "";
  if (key.includes("=")) return " A task has only the keys that its limits name. The search box finds other values.";
  return ` A key is written NAME=VALUE, such as customer=${key}. The search box finds a value without its name.`;
}

// The address holds the search, so that it can be shared. These are its fields, and their elements.
const FILTERS = {
  search: "search-text", task: "found-task", key: "found-key", state: "found-state", seconds: "found-since",
  until: "found-until",
};
const searched = () => Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")));

/** Return a search's end time in milliseconds. A plain date includes that day. Throws RequestError. */
function parseEnd(text) {
  const [, date, rest] = text.match(/^(\d{4}-\d\d-\d\d)([T ]\d.*)?$/) ?? [];
  const exists = date && new Date(date).toJSON()?.startsWith(date); // Date takes 31 February for a day in March
  const time = exists && Date.parse(rest ? text : `${date}T23:59:59`);
  if (!(time > 0)) throw new RequestError(400, `End time: expected one such as ${day(Date.now())}, got ${text}`);
  return time;
}

/** Without the token, only ids and names can be searched, and only in what the nodes remember. */
function searchPath() {
  const fields = searched();
  if (fields.until) fields.until = (parseEnd(fields.until) + 999) / 1000; // times are shown without their fraction
  return `${latest.detailed ? "search" : "tasks"}?${query(fields)}`;
}

function openSearch(fields) {
  const hash = `#tasks?${query(fields)}`;
  if (location.hash === hash) showList();
  else location.hash = hash;
}

function turnTo(page) {
  openSearch({...searched(), page});
  scrollTo(0, 0);
}

function submitSearch() {
  const fields = Object.fromEntries(Object.entries(FILTERS).map(([name, id]) => [name, find(id).value.trim()]));
  fields.key = fields.key.replace(/^([^=]*?)\s+=\s*/, "$1="); // no key's name ends with a space
  // The time gets its offset, for a reader in another zone.
  attempt(() => openSearch({...fields, until: fields.until && day(parseEnd(fields.until))}));
}

/** Search for a text, with no other filter. A key goes into its own field, which finds it faster. */
function search(wanted) {
  const isKey = latest?.detailed && /^[\w.-]+=/.test(wanted);
  const text = isKey ? "" : wanted;
  find("details").close();
  find("filters").reset();
  find("found-key").value = isKey ? wanted : "";
  find("search-text").value = text;
  submitSearch();
}
