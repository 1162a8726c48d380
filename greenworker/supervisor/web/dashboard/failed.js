// Failed tasks on the broker.

const KEPT_INTERVAL = 10; // seconds between reads while tasks keep failing; each reads all failed tasks
const KEPT_MAX_AGE = 60; // seconds; they also expire, and others retry or drop them
const groupName = ({exception, name}) => `${exception} in ${name}`;
const FAILED_AT = {title: "Last", of: row => Date.parse(row.at) / 1000, show: ago, style: "number wide"};
const keptActions = label => ["Retry", "Drop"].map(verb => ({
  of: row => verb === "Retry" && row.reason_to_skip ? "" : verb,
  act: row => changeKept(verb, row), label: row => `${verb} ${label(row)}`, style: "number",
}));

const kept = new Table("kept", {
  key: groupName,
  sort: "Count",
  columns: [
    {title: "Exception", of: group => group.exception, act: openKept, label: group => `Tasks of ${groupName(group)}`},
    {title: "Task", of: group => group.name, style: "name"},
    {title: "Last message", of: group => group.error, style: "text minor detailed"},
    FAILED_AT,
    {title: "Count", of: group => group.count, show: count, style: "number"},
    ...keptActions(groupName),
  ],
});

const keptTasks = new Table("kept-tasks", {
  key: task => task.id + task.at,
  columns: [
    {title: "Id", of: task => task.id, show: shortId, act: showKeptTask, label: task => task.id},
    {title: "Arguments", of: task => task.arguments, style: "text"},
    {title: "Message", of: task => task.error, style: "text minor"},
    {...FAILED_AT, title: "Failed"},
    ...keptActions(task => task.id),
  ],
});

let keptGroup = null; // the group whose tasks are shown
let keptRead = {}; // the last read: when, with or without the token, and the nodes' count of failures then

/** Read the failed tasks once, and again if the view shows stale ones or `now` is set. */
async function showKept(now = false) {
  const failed = sum(errorsOf(latest), group => group.state === "FAILURE" && group.count);
  const interval = failed !== keptRead.failed && view() === "errors" ? KEPT_INTERVAL : KEPT_MAX_AGE;
  const stale = latest.time - keptRead.time >= interval && ["overview", "errors"].includes(view());
  if (!now && !stale && keptRead.detailed === latest.detailed) return;
  const read = keptRead = {failed, time: latest.time, detailed: latest.detailed};
  if (!latest.detailed) keptGroup = null;
  await attempt(async () => {
    const {groups} = await request("failed");
    const group = keptGroup && groups.find(each => groupName(each) === groupName(keptGroup));
    const path = group && `failed/tasks?${query({name: group.name, exception: group.exception})}`;
    const {tasks: listed} = group ? await request(path) : {tasks: []};
    if (read !== keptRead) return;
    const keptCount = sum(groups, each => each.count);
    setText(find("kept-note"), `${count(keptCount)} kept on the broker, as of ${clock(read.time)}`);
    setText(find("kept-summary"), `${counted(keptCount, "failed task")} kept for a retry, as of ${clock(read.time)} ›`);
    find("kept-summary").hidden = !keptCount;
    kept.fill(groups);
    keptTasks.fill(listed);
    find("kept-tasks-box").hidden = !group;
    if (!group) return;
    setText(find("kept-tasks-title"), groupName(group));
    const rest = `the latest ${listed.length} of ${count(group.count)}; greenworker failed list --match TEXT searches all`;
    setText(find("kept-tasks-note"), group.count > listed.length ? rest : "");
  }, error => {
    setText(find("kept-note"), `unknown: ${error}`);
    kept.fill([]);
    find("kept-tasks-box").hidden = true;
  });
}

async function openKept(group) {
  if (!await allowed("Viewing arguments requires the token.")) return;
  keptGroup = group;
  await showKept(true);
  find("kept-tasks-box").scrollIntoView({block: "nearest"});
}

function showKeptTask(task) {
  const more = `${task.id} from queue ${task.queue}, attempt ${task.attempt}, at ${day(task.at)} on ${task.node}`;
  showDetails(groupName(task), more, `Arguments: ${task.arguments}\n\n${task.traceback || task.error}`, {});
}

/** Retry or drop a group of failed tasks, or one of them. */
async function changeKept(verb, {name, exception, id, at, count: number = 1}) {
  if (!await allowed("Making changes requires the token.")) return;
  const more = verb === "Drop" ? "This cannot be undone." : "They may have done part of their work, and will do it again.";
  const question = `${verb} ${counted(number, "failed task")} of ${name}?`;
  if ((verb === "Drop" || number > 1) && !await confirmed(question, more, verb)) return;
  await sendCommand(`failed/${verb.toLowerCase()}`, {name, exception, id, until: at});
  await showKept(true);
}

find("kept-again").onclick = () => showKept(true);
