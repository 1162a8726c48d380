// A task's page.

const TASK_PAGE = "#task/"; // followed by its id
let longestAttempt = 0;

const attempts = new Table("attempts", {
  key: task => [task.attempt, task.state, task.node, task.at].join(),
  columns: [
    {title: "Attempt", of: task => task.attempt, show: number => `Attempt ${number ?? ""}`, act: showTask},
    STATE_COLUMN,
    {title: "Outcome", of: outcomeOf, style: "text wide"},
    {paint: (cell, task) => drawParts(cell, task.breakdown, longestAttempt), style: "split"},
    {title: "Node", of: task => task.node, style: "node minor"},
    {title: "Wait", of: task => task.waited, text: task => wait(task.waited, task), style: "number wide"},
    {title: "Runtime", of: runtimeOf, show: duration, style: "number wide"},
    {title: "When", of: task => task.at, show: time => day(time * 1000), style: "number minor"},
  ],
});

const children = new Table("children", {
  key: task => task.id,
  columns: [
    {title: "Task", of: task => task.name, act: openTask, label: task => `Page of ${task.name}, ${task.id}`},
    ID_COLUMN,
    STATE_COLUMN,
    {title: "Arguments", of: task => task.arguments, style: "text wide"},
    {title: "When", of: task => task.at, show: ago, style: "number"},
  ],
});

function openTask({id}) {
  find("details").close();
  location.hash = TASK_PAGE + new URLSearchParams({id});
}

/** Fetch and show the task that the address names, and return its latest entry. */
async function showTaskPage({isRefresh = false} = {}) {
  const id = new URLSearchParams(location.hash.slice(TASK_PAGE.length)).get("id") ?? "";
  const number = ++lists;
  const fill = (own, family, note) => {
    const latestRuns = new Map(family.toReversed().filter(task => task.id !== id).map(task => [task.id, task]));
    setName(find("task-title"), own[0]?.name ?? id);
    setText(find("task-note"), note);
    find("task-facts").replaceChildren(...own.length ? factsOf(own) : []);
    longestAttempt = Math.max(...own.map(task => task.runtime ?? 0));
    attempts.fill(own.toReversed());
    children.fill([...latestRuns.values()]);
    find("task-retry").hidden = true;
    find("attempts-box").hidden = !own.some(task => task.at);
    find("children-box").hidden = !latestRuns.size;
  };
  if (!isRefresh) fill([], [], latest.detailed ? "searching…" : needsToken("see a task"));
  if (!latest.detailed || !id) return;
  let entry;
  await attempt(async () => {
    const own = await request(`search?${query({id})}`);
    const family = await request(`search?${query({family: id})}`); // its children may outnumber the rows of a list
    if (!own.tasks.length) await attempt(async () => {
      own.tasks = (await request("delayed")).tasks.filter(task => task.id === id);
    }, error => own.notes.push(`The delayed tasks cannot be read: ${error}`));
    const missing = own.tasks.length ? [] : [`It was not found. It may still wait on the broker. ${extentOf(own)}`];
    if (number === lists) fill(own.tasks, family.tasks, [...missing, ...own.notes].join(" "));
    [entry] = own.tasks;
    if (entry?.state === "FAILURE") await offerRetry(entry, number);
  }, error => fill([], [], error));
  return entry;
}

/** Refresh the page until the attempt after the `failed` one has ended, or for about half a minute. */
async function followRetry(failed) {
  const page = location.hash;
  for (let round = 0; round < 15 && location.hash === page; round++) {
    const entry = await showTaskPage({isRefresh: true});
    if (entry?.at > failed.at + 1e-3 && (entry.state === "SUCCESS" || !find("task-retry").hidden)) return;
    await new Promise(resolve => setTimeout(resolve, INTERVAL));
  }
}

/** Show the button that retries a failed task, if its message is kept and the page still shows request `number`. */
async function offerRetry(failed, number) {
  const note = text => number === lists && find("task-note").append(" ", ...textNodes(text));
  await attempt(async () => {
    const {tasks: [task]} = await request(`failed/tasks?${query({id: failed.id})}`);
    if (!task) return note("No message to retry: it was sent again, dropped, or is not kept.");
    if (task.reason_to_skip) return note(`It cannot be retried: ${task.reason_to_skip}.`);
    if (number === lists) Object.assign(find("task-retry"), {hidden: false, onclick: async () => {
      find("task-retry").hidden = true;
      await changeKept("Retry", task);
      followRetry(failed);
    }});
  }, error => note(`Its message cannot be read: ${error}`));
}

/** Return the terms and definitions about a task, from its entries, latest first. */
function factsOf(entries) {
  const [task] = entries;
  const known = field => entries.find(each => each[field]?.length)?.[field];
  const button = (text, onclick) => make("button", {type: "button", className: "plain", onclick}, ...textNodes(text));
  const link = id => id && id !== task.id ? [button(id, () => openTask({id}))] : [];
  const text = value => value ? textNodes(value) : [];
  return Object.entries({
    Id: text(task.id),
    State: text(stateName(task.state) + (task.at ? ` ${ago(task.at)}, at ${day(task.at * 1000)}` : "")),
    Due: text(task.due && `${relative(task.due)}, at ${day(task.due * 1000)}`),
    Outcome: text(outcomeOf(task)),
    Arguments: text(known("arguments")),
    Keys: (known("keys") ?? []).flatMap(key => [button(key, () => search(key)), " "]),
    Queue: text(task.queue),
    Parent: link(known("parent")),
    Root: known("root") === known("parent") ? [] : link(known("root")),
  }).flatMap(([term, nodes]) => nodes.length ? [make("dt", {}, term), make("dd", {}, ...nodes)] : []);
}

/** Say what a search has covered. */
function extentOf({is_stored: isStored, oldest}) {
  if (!isStored) return "Nodes remember only their latest runs; [task] history = 24h keeps more, with their arguments.";
  return oldest ? `The history goes back to about ${day(oldest * 1000)}.` : "The history is still empty.";
}
