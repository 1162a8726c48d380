// The tables of nodes, queues, task names and processes.

const nodes = new Table("nodes", {
  key: node => node.name,
  limit: MAX_ROWS,
  columns: [
    {title: "Node", of: node => node.name},
    {title: "State", of: node => node.state ?? "ready", mark: node => node.state ? "bad" : "good", style: "badge"},
    {title: "Worker", of: node => node.kind, style: "minor"},
    {title: "Queues", of: node => node.queues?.join(", "), style: "text wide"},
    {title: "Running", of: node => node.running, show: count, style: "number"},
    {title: "Slots", of: node => node.slots, show: count, style: "number wide"},
    {title: "Tasks", of: node => node.total, show: count, style: "number minor"},
    {title: "Rate", of: node => node.rate, show: rate, style: "number wide"},
    {title: "Memory", of: node => node.memory_bytes, show: bytes, style: "number minor"},
    {title: "Uptime", of: node => node.uptime, show: duration, style: "number minor"},
  ],
});

const dead = new Table("dead", {
  key: each => each.queue,
  sort: "Messages",
  columns: [
    {
      title: "Queue", of: each => each.queue,
      act: each => showLetters(each.queue), label: each => `Dead letters of ${each.queue}`,
    },
    {title: "Messages", of: each => each.count, show: count, style: "number"},
  ],
});

const letters = new Table("letters", {
  key: letter => letter.id,
  limit: MAX_LETTERS, // none is collapsed, or "Select all" would leave it out
  empty: "None left.",
  columns: [
    {pick: true, label: letter => `Select ${letter.name}, ${letter.id}`},
    {title: "Task", of: letter => letter.name},
    ID_COLUMN,
    {title: "Reason", of: letter => letter.reason},
    {title: "Details", of: letter => letter.text, style: "text"},
    {title: "Time", of: letter => letter.at, show: day, style: "number minor"},
  ],
});

/** Celery's nodes cannot pause, so a queue that one of them consumes would go on, and offer no way to resume. */
function canPause({name}) {
  return !celeryNodes().some(node => node.queues.includes(name));
}

const celeryNodes = () => fleet.nodes.filter(node => node.kind === "celery");

/** Return a queue's state and its CSS class. */
function queueState({paused, consumers, depth}) {
  if (paused) return ["paused", "warn"];
  if (consumers === 0) return ["no consumer", depth ? "bad" : "soft"];
  return consumers ? ["active", "good"] : ["unknown", "soft"];
}

/** Unless the broker has told the age, it covers only the time for which the workers have watched the queue. */
function oldestIn(queue) {
  if (!queue.waiting) return "";
  if (queue.oldest_age == null) return "unknown";
  return queue.is_oldest_exact ? duration(queue.oldest_age) : atLeast(queue.oldest_age);
}

const queues = new Table("queues", {
  key: queue => queue.name,
  sort: "Waiting",
  empty: "None yet.",
  columns: [
    {title: "Queue", of: queue => queue.name},
    {title: "State", of: queue => queueState(queue)[0], mark: queue => queueState(queue)[1], style: "badge"},
    {title: "Waiting", of: queue => queue.waiting, show: count, style: "number"},
    {paint: drawTrend, style: "trend minor"},
    {title: "Demand", of: queue => queue.demand, show: count, style: "number wide"},
    {title: "Oldest", of: queue => queue.oldest_age, text: oldestIn, style: "number wide"},
    {title: "Consumers", of: queue => queue.consumers, show: count, style: "number wide"},
    {title: "Delayed", of: queue => queue.delayed, show: count, style: "number wide"},
    {title: "Dead", of: queue => queue.dead, show: count, style: "number wide"},
    {
      of: queue => queue.paused ? "Resume" : canPause(queue) ? "Pause" : "", style: "number",
      act: queue => sendCommand(queue.paused ? "resume" : "pause", {queue: queue.name}),
      label: queue => `${queue.paused ? "Resume" : "Pause"} ${queue.name}`,
    },
  ],
});

const schedule = new Table("schedule", {
  key: entry => entry.name,
  sort: "State",
  columns: [
    {title: "Name", of: entry => entry.name},
    {title: "Task", of: entry => entry.task, act: entry => search(entry.task), style: "minor"},
    {title: "Schedule", of: entry => entry.schedule, style: "text wide"},
    {title: "State", of: entry => entry.overdue ? "overdue" : "", mark: entry => entry.overdue ? "warn" : ""},
    {title: "Last sent", of: entry => entry.sent, show: relative, style: "number wide"},
    {title: "Last seen", of: entry => entry.seen, show: relative, style: "number"},
    {title: "Next", of: entry => entry.next && Math.max(entry.next, latest.time), show: relative, style: "number"},
  ],
});

const tasks = new Table("task-names", {
  key: task => task.name,
  sort: "Succeeded",
  empty: "No tasks have run yet.",
  columns: [
    {title: "Task", of: task => task.name, act: task => search(task.name)},
    {title: "Running", of: task => task.running, show: count, style: "number"},
    {title: "Succeeded", of: task => task.succeeded, show: count, style: "number minor"},
    {
      title: "Failed", of: task => task.failed, show: count, style: "number",
      mark: task => task.lately.failed ? "bad" : "",
    },
    {title: "Retried", of: task => task.retried, show: count, style: "number minor"},
    {title: "Run p50", of: task => task.run.p50, show: duration, style: "number minor"},
    {title: "Run p95", of: task => task.run.p95, show: duration, style: "number"},
    {title: "Wait p95", of: task => task.wait.p95, show: duration, style: "number minor"},
  ],
});

const isolated = new Table("isolated", {
  key: task => `${task.name} ${task.place}`,
  columns: [
    {title: "Task", of: task => task.name},
    {title: "Place", of: task => task.place},
    {title: "Reason", of: task => task.reason, style: "soft"},
  ],
});

const processes = new Table("processes", {
  key: each => each.pid,
  empty: "None running.",
  columns: [
    {title: "Process", of: each => short(each.name)},
    {title: "State", of: stateOf, mark: each => isFaulty(each) ? "bad" : "good", style: "badge"},
    {title: "Running", of: each => each.running, show: count, style: "number"},
    {title: "Prefetched", of: each => each.prefetched, show: count, style: "number minor"},
    {title: "Memory", of: each => each.memory_bytes, show: bytes, style: "number wide"},
    {title: "CPU", of: each => each.load, show: percent, style: "number minor"},
    {title: "Age", of: each => latest.time - each.started_at, show: duration, style: "number minor"},
    {title: "Generation", of: each => each.generation, show: count, style: "number minor"},
    {title: "Restarts", of: each => each.renewals, show: count, style: "number wide"},
    {title: "Last exit", of: each => each.last_end, style: "soft minor"},
  ],
});

const isFaulty = each => Boolean(each.blocked_for || each.idle_because);

function stateOf(each) {
  if (each.blocked_for) return `blocked for ${duration(each.blocked_for)}`;
  return each.idle_because ? "not consuming" : each.state;
}
