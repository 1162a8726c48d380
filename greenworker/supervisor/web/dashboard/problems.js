// The problems at the top of the overview.

/** The buttons that a finding may name: the label, and what it does with the finding's arguments. */
const ACTIONS = {
  stack: ["Show its stack", showStack],
  error: ["Show error", (...key) => {
    const group = errorsOf(latest).find(each => [each.name, each.state, each.exception].join() === key.join());
    if (group) showError(group);
  }],
  dead: ["Show", showLetters],
  resume: ["Resume", queue => sendCommand("resume", {queue})],
  resume_task: ["Resume", task => sendCommand("resume_task", {task})],
  unlimit_task: ["Undo", task => sendCommand("max_running", {task, count: 0})],
  close_breaker: ["Resume now", (name, key) => sendCommand("close_breaker", {name, key})],
};

/** Without the token, a breaker's key is hidden, and its button would close all breakers of the task. */
const buttonOf = ({action: [name]}) => name === "close_breaker" && !latest.may_change ? "" : ACTIONS[name]?.[0];

const faultTable = new Table("faults", {
  key: fault => fault.key,
  columns: [
    {
      of: ({kind}) => kind[0].toUpperCase() + kind.slice(1).replace("_", " "), style: "badge",
      mark: ({level}) => ({problem: "bad", warning: "warn"})[level] ?? "soft",
    },
    {paint: (cell, {text, fix}) => {
      if (!cell.firstChild) cell.append(make("p"), make("p", {className: "soft fix"}));
      setName(cell.firstChild, text);
      setName(cell.lastChild, fix && `Fix: ${fix}`);
    }},
    {
      of: buttonOf, act: ({action: [name, ...rest]}) => ACTIONS[name][1](...rest),
      label: fault => buttonOf(fault) ? `${buttonOf(fault)}: ${fault.subject}` : null,
    },
  ],
});

const STATES = {
  starting: "The worker is starting",
  reloading: "The processes are being replaced",
  ending: "The worker is shutting down",
};

/** Show the findings. Their rules are in greenworker/control/diagnosis. */
function showFaults(now) {
  const seen = new Map(); // without the token, the breakers of one task have the same subject
  const all = now.findings.map(fault => {
    const name = `${fault.kind} ${fault.subject}`;
    seen.set(name, (seen.get(name) ?? 0) + 1);
    return {...fault, name, key: `${name} ${seen.get(name)}`};
  });
  const [bad, warnings] = ["problem", "warning"].map(level => all.filter(fault => fault.level === level).length);
  const counts = [bad && counted(bad, "problem"), warnings && counted(warnings, "warning")].filter(Boolean);
  const checked = fleet.measured_at && !fleet.fault && !fleet.nodes.some(node => node.state); // all have replied
  const calm = checked ? "No problems" : fleet.fault ? "No problems in this worker" : "Checking";
  const text = counts.join(" and ") || (STATES[now.state] ?? calm);
  const hint = now.has_token && needsToken("see arguments, error messages and stacks, and to make changes");
  const more = [
    ageOfFigures(now), fleet.fault && `Other nodes are unknown: ${sentence(fleet.fault)}`, !now.detailed && hint,
  ];
  headline(text, more.filter(Boolean).join(" "), bad ? "bad" : warnings ? "warn" : checked ? "good" : "soft");
  faultTable.fill(all);
  setText(find("announced"), all.map(fault => fault.name).join(", ")); // screen readers announce changes
}

/** Say how old the figures are, unless they are fresh and a worker can renew them. */
function ageOfFigures(now) {
  const measured = Math.min(now.queues_at ?? Infinity, fleet.measured_at ?? Infinity);
  const isStale = now.time - measured > (now.processes.every(isFaulty) ? 0 : FRESH);
  return isStale ? `The figures were measured at ${clock(measured)}, ${ago(measured)}.` : "";
}

function headline(text, more, mark) {
  setText(find("headline"), text);
  setText(find("headline-more"), more);
  find("headline").className = mark;
  document.title = `${text} · ${latest?.name || "greenworker"}`;
}
