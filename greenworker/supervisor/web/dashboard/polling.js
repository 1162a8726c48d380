// Polling, and the start of the page.

let timer;
let polling = false;
let lostAt = null; // when the server became unreachable, in milliseconds

async function poll() {
  clearTimeout(timer);
  if (polling || document.hidden) return; // resumes when the tab is visible again
  polling = true;
  try {
    const asked = token;
    const [now, all] = await Promise.all([request("status"), request("fleet")]);
    await showHistory(now.time);
    if (view() === "worker") await showRunning(now);
    if (token !== asked) return; // the replies would hide what the user has just unlocked
    const first = !latest;
    show(now, all);
    if (first || view() === "performance") showList();
    lostAt = null;
  } catch (error) {
    if (!(error instanceof RequestError)) throw error; // a bug in this page: leave it to the console
    showRequestError(error);
  } finally {
    polling = false;
    timer = setTimeout(poll, lostAt === null ? INTERVAL : RETRY_INTERVAL);
  }
}

function showRequestError({status, message}) {
  if (status === 401 && token) return forget("The token has changed. Please enter the new one.");
  lostAt ??= Date.now();
  if (status === 401) {
    find("data").hidden = true;
    find("token-button").hidden = false;
    return headline("Token required", "Enter the token to see this worker.", "warn");
  }
  const old = latest ? ` The data below is from ${clock(latest.time)}.` : "";
  const more = `${message}. Retrying every ${RETRY_INTERVAL / 1000} seconds.${old}`;
  headline(`No response since ${clock(lostAt / 1000)}`, more, "bad");
}

function show(now, all) {
  for (const each of now.processes) {
    const before = latest?.processes.find(other => other.pid === each.pid);
    each.load = before && (each.cpu_seconds - before.cpu_seconds) / (now.time - latest.time);
  }
  latest = now;
  fleet = all;
  showFaults(now);
  showFigures(now);
  setText(find("broker"), [now.broker.product, now.broker.version].filter(Boolean).join(" "));
  setText(find("zone"), `Times are in your browser's zone, ${Intl.DateTimeFormat().resolvedOptions().timeZone}.`);
  setText(find("name"), now.name || "greenworker");
  setText(find("since"), `greenworker ${now.version}, up for ${duration(now.time - now.started_at)}`);
  setText(find("token-button"), token ? "Forget token" : "Enter token");
  find("token-button").hidden = !now.has_token;
  find("data").hidden = false;
  find("data").classList.toggle("untold", !now.detailed);
  queues.fill(now.queues);
  setText(find("queues-note"), now.more.queues ? `and ${count(now.more.queues)} more` : "");
  schedule.fill(now.schedule);
  find("schedule-box").hidden = !now.schedule.length;
  tasks.fill(now.tasks);
  showServices(now);
  showLimited(now);
  const {busy, max_children: most, waiting, tasks: inChildren, green_tasks: green} = now.isolation;
  const placed = (tasks, place) => tasks.map(task => ({...task, place}));
  const groups = [placed(green, "green"), placed(inChildren, "children")];
  isolated.fill(groups.sort((a, b) => a.length - b.length).flat()); // the exceptions first, since long tables are cut
  find("isolated-box").hidden = !inChildren.length;
  setText(find("isolated-note"), `children: ${count(busy)} busy of up to ${count(most)}, ${counted(waiting, "task")} waiting`);
  processes.fill(now.processes);
  const unknown = now.queues_fault ? `Unknown, because the broker cannot be asked: ${now.queues_fault}` : "Asking…";
  setText(dead.empty, now.dead.length ? "No queue has dead letters." : unknown);
  setText(failures.empty, fleet.nodes.length ? "None since the nodes started." : "None here. Other nodes are unknown.");
  dead.fill(now.dead.filter(each => each.count));
  failures.fill(errorsOf(now));
  showKept();
  nodes.fill(nodesOf(now));
  const asked = fleet.measured_at ? `asked ${ago(fleet.measured_at)}` : "asking…";
  setText(find("nodes-note"), fleet.fault ? `Other nodes are unknown: ${fleet.fault}` : asked);
}

/** Return the failures and retries on all nodes, or this worker's failures if no node can be asked. */
function errorsOf(now) {
  return fleet.nodes.length ? fleet.errors : now.failures.map(({task, last_at, text, ...rest}) =>
    ({...rest, name: task, state: "FAILURE", at: last_at, error: text}));
}

/** Return the nodes that have answered, the missing ones, and this worker's processes, which are always known. */
function nodesOf(now) {
  const withState = node => node.queues?.length === 0 ? {...node, state: "not accepting tasks"} : node;
  const all = new Map(fleet.nodes.map(node => [node.name, withState(node)]));
  for (const {name, queues, back_at: backAt} of now.missing_nodes) {
    if (!backAt) all.set(name, {kind: all.get(name)?.kind, name, queues, state: "no reply"});
  }
  for (const each of now.processes) {
    const {name, running: active, slots, started: total, memory_bytes} = each;
    const state = isFaulty(each) || each.state !== "ready" ? stateOf(each) : undefined;
    all.set(name, {kind: "greenworker", ...all.get(name), name, running: active, slots, total, memory_bytes, state});
  }
  return [...all.values()].sort((one, other) => one.name.localeCompare(other.name, "en", {numeric: true}));
}

/** Show the key figures. Each is the sum of the rows in the view that it links to. */
function showFigures(now) {
  const [all, errors] = [nodesOf(now), errorsOf(now)];
  const [failed, retried] = ["FAILURE", "RETRY"].map(state => sum(errors, each => each.state === state && each.count));
  const known = now.queues.some(queue => queue.depth != null);
  const prefetched = sum(now.queues, queue => queue.prefetched ?? 0);
  const scope = fleet.nodes.length ? "" : " on this worker";
  const figures = {
    waiting: known && count(sum(now.queues, queue => queue.waiting)),
    waiting_more: prefetched ? `${count(prefetched)} of them in workers` : "on the broker",
    running: count(sum(all, node => node.running)),
    slots: `of ${counted(sum(all, node => node.running != null && node.slots), "slot")}${scope}`,
    rate: all.some(node => node.rate != null) && rate(sum(all, node => node.rate)),
    rate_more: `on ${counted(all.filter(node => node.state !== "no reply").length, "node")}`,
    errors: count(failed + retried),
    errors_more: `${count(failed)} failed, ${count(retried)} retried${scope}`,
    delayed: count(now.delayed),
    dead: known && count(sum(now.dead, each => each.count)),
    nodes: count(all.length),
  };
  for (const element of document.querySelectorAll("[data-of]")) {
    const text = figures[element.dataset.of] || "–";
    setText(element, element.closest("nav") && ["0", "–"].includes(text) ? "" : text);
  }
}

/** Show the oldest running tasks, filtered by the selected name. If all are listed, count them for `now` too. */
async function showRunning(now) {
  const choice = find("running-task");
  const {total, running: oldest, silent} = await request(`running?${query({limit: MAX_ROWS, task: choice.value})}`);
  running.fill(oldest);
  if (!choice.value && total <= oldest.length) { // `now` has the counts of up to a second ago
    for (const each of now.processes) each.running = sum(oldest, task => task.process === each.name);
    for (const each of now.tasks) each.running = sum(oldest, task => task.name === each.name);
  }
  const number = Math.max(total, oldest.length); // of a blocked process, only an earlier total is known
  const listed = oldest.length < MAX_ROWS ? `${oldest.length} of them` : `the oldest ${MAX_ROWS}`;
  const rest = number > oldest.length ? `, ${listed} are listed` : "";
  const more = silent.length ? `; ${counted(silent.length, "process is", "processes are")} not responding` : "";
  setText(find("running-note"), count(number) + rest + more);
  const names = now.tasks.filter(task => task.running || task.name === choice.value).map(task => task.name).sort();
  if (names.join() !== [...choice.options].slice(1).map(option => option.value).join()) {
    const options = names.map(name => make("option", {value: name, selected: name === choice.value}, name));
    choice.replaceChildren(choice.options[0], ...options);
  }
}

find("running-task").onchange = find("span").onchange = poll;
find("found-state").append(...Object.keys(TASK_STATES).map(value => make("option", {value}, stateName(value))));
find("found-state").onchange = find("found-since").onchange = submitSearch;
find("filters").onsubmit = event => {
  event.preventDefault();
  submitSearch();
};
for (const button of document.querySelectorAll(".again")) button.onclick = showList;
find("search").onsubmit = event => {
  event.preventDefault();
  search(find("search-text").value);
};
find("token-button").onclick = () => token ? forget() : allowed("It lets you see details and make changes.");
find("renew").onclick = async () => {
  const more = "The processes are replaced one at a time. Running tasks finish first.";
  if (await confirmed("Reload all processes?", more, "Reload")) sendCommand("renew", {});
};
for (const button of document.querySelectorAll(".close")) button.onclick = () => button.closest("dialog").close();
document.onvisibilitychange = poll;
onhashchange = showView;
toast(sessionStorage.getItem("notice") ?? "");
sessionStorage.removeItem("notice");
showView();
