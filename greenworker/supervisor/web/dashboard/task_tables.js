// The tables of single tasks, their keys and their failures.

function progressOf({progress, progress_fault: fault}) {
  if (!progress) return fault ? `Progress unknown: ${fault}` : "";
  return progress.state === "PROGRESS" && progress.text ? progress.text : `${progress.state} ${progress.text}`;
}

/** Fill a cell with a text, after a bar if the task says how much is done. */
function drawProgress(cell, task, text = progressOf(task)) {
  if (cell.title === text) return;
  const value = task.progress?.fraction;
  cell.title = text;
  cell.replaceChildren(...textNodes(text).filter(Boolean));
  if (value != null) cell.prepend(make("progress", {value, ariaLabel: `Progress of ${task.name}`}));
}

const shortId = id => id.includes(":") ? id.slice(id.indexOf(":") + 1).slice(-20) : id.slice(0, 8); // beat's are NAME:TIME
const ID_COLUMN = {title: "Id", of: task => task.id, show: shortId, style: "id minor", folds: true};

const running = new Table("running", {
  key: task => task.id,
  sort: "Runtime",
  empty: "None.",
  columns: [
    {
      title: "Task", of: task => task.name,
      act: task => showStack(task.id), label: task => `Stack of ${task.name}, ${task.id}`,
    },
    ID_COLUMN,
    {title: "Arguments", of: task => task.args, style: "text minor detailed"},
    {title: "Progress", of: task => task.progress?.fraction, paint: drawProgress, style: "text progress detailed"},
    {title: "Process", of: task => short(task.process), style: "node minor"},
    {title: "Runtime", of: task => task.age, show: duration, style: "number"},
  ],
});

const TASK_STATES = {
  STARTED: ["Running", "busy"], RECEIVED: ["Prefetched", "soft"], SCHEDULED: ["Delayed", "soft"],
  SUCCESS: ["Succeeded", "good"], RETRY: ["Retried", "warn"], FAILURE: ["Failed", "bad"], REJECTED: ["Rejected", "bad"],
  REVOKED: ["Revoked", "soft"], IGNORED: ["Ignored", "soft"], PENDING: ["Requeued", "soft"],
};
const stateName = state => TASK_STATES[state]?.[0] ?? state;
const outcomeOf = task => task.waits_for
  ? `Waiting for ${task.waits_for}`
  : [task.exception, task.error ?? task.result].filter(Boolean).join(": ");
const runtimeOf = task => task.state === "STARTED" ? Math.max(0, latest.time - task.at) : task.runtime;
const STATE_COLUMN = {
  title: "State", of: row => row.state, show: stateName, mark: row => TASK_STATES[row.state]?.[1] ?? "", style: "badge",
};
const TASK_COLUMNS = [
  {title: "Task", of: task => task.name, act: showTask, label: task => `Details of ${task.name}, ${task.id}`},
  {...ID_COLUMN, act: openTask},
];

const found = new Table("found", {
  key: task => [task.id, task.attempt, task.state, task.node, task.at].join(),
  limit: MAX_ROWS,
  columns: [
    ...TASK_COLUMNS,
    STATE_COLUMN,
    {title: "Arguments", of: task => task.arguments || task.keys?.join(" "), style: "text minor detailed"},
    {
      title: "Progress or outcome", of: outcomeOf, style: "text wide",
      paint: (cell, task) => drawProgress(cell, task, outcomeOf(task) || progressOf(task)),
    },
    {title: "Node", of: task => task.node, style: "node minor"},
    {title: "Attempt", of: task => task.attempt, style: "number minor"},
    {title: "Runtime", of: runtimeOf, show: duration, style: "number wide"},
    {title: "When", of: task => task.at, show: ago, style: "number"},
  ],
});

const delayed = new Table("delayed", {
  key: task => task.id,
  limit: MAX_ROWS,
  columns: [
    ...TASK_COLUMNS,
    {title: "Queue", of: task => task.queue},
    {title: "Due", of: task => task.due, show: due => relative(due) || "limited", style: "number"},
  ],
});

const byKey = new Table("keys", {
  key: each => each.key,
  sort: "Waiting",
  columns: [
    {title: "Key", of: each => each.key},
    {title: "Tasks", of: each => each.tasks.join(", "), style: "text wide"},
    {title: "Waiting", of: each => each.waiting, show: count, style: "number"},
    {title: "Parked", of: each => each.parked, show: count, style: "number wide"},
    {title: "Running", of: each => each.running, show: count, style: "number"},
    {title: "Oldest", of: each => each.oldest, show: duration, style: "number"},
    {of: each => each.parked ? "Purge" : "", style: "number", act: purgeKey, label: each => `Purge ${each.key}`},
  ],
});

async function purgeKey({key, parked}) {
  const more = `About ${counted(parked, "task")} will be deleted. This cannot be undone.`;
  if (!await confirmed(`Delete the parked tasks of ${key}?`, more, "Delete")) return;
  await sendCommand("purge_key", {key});
}

/** Fetch the keys with the most waiting tasks. They come from messages, so they need the token. */
async function showKeys() {
  const fill = (keys, note) => {
    byKey.fill(keys);
    setText(find("keys-note"), note);
    find("keys-box").hidden = !note;
  };
  if (!token) return fill([], needsToken("see whose tasks wait for a limit"));
  await attempt(async () => {
    const {keys, other_parked: others} = await request("keys");
    const more = others ? `; ${counted(others, "parked task has", "parked tasks have")} other keys or none` : "";
    if (token) fill(keys, keys.length || others ? `counted at ${clock(latest.time)}${more}` : "");
  }, error => fill([], error));
}

const failures = new Table("failures", {
  key: group => [group.exception, group.name, group.state].join(),
  sort: "Count",
  limit: MAX_ROWS,
  columns: [
    {
      title: "Exception", of: group => group.exception,
      act: showError, label: group => `${group.exception} in ${group.name}, ${stateName(group.state)}`,
    },
    {title: "Task", of: group => group.name, style: "name wide", folds: true},
    STATE_COLUMN,
    {title: "Last message", of: group => group.error, style: "text minor detailed"},
    {title: "Last", of: group => group.at, show: ago, style: "number wide"},
    {title: "Count", of: group => group.count, show: count, style: "number"},
  ],
});
