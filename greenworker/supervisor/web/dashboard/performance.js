// Where the time goes.

const TRENDS_INTERVAL = 60; // seconds between reads, as between the workers' writes
const PARTS = {
  cpu: "CPU", database: "database", calls: "calls", connection: "waiting for a connection",
  loop: "waiting for the event loop", core: "waiting for a core", other: "other",
};
const NOTABLE = .1; // the share of the time from which a part is named below its bar

function swatch(part) {
  const element = make("i");
  element.style.setProperty("--part", `var(--${part})`);
  return element;
}

for (const legend of document.querySelectorAll(".legend")) {
  legend.append(...Object.entries(PARTS).map(([part, label]) => make("span", {}, swatch(part), label)));
}

/** Describe one part of a breakdown, for an average one of its runs. */
function partText({parts, hosts, queries, runs = 1}, part) {
  const time = duration(parts[part] / runs);
  if (parts[part] == null) return `${PARTS[part]} unknown`;
  if (part === "database") return `${counted(+(queries / runs).toPrecision(2), "query", "queries")} in ${time}`;
  const [host, seconds] = Object.entries(hosts)[0] ?? [];
  return part === "calls" && seconds > parts.calls / 2 ? `calls ${time}, mostly to ${host}` : `${PARTS[part]} ${time}`;
}

/** Fill a cell with a stacked bar, and a line about its larger parts. The bar fills the cell at `longest` seconds. */
function drawParts(cell, breakdown, longest) {
  if (!breakdown) return cell.replaceChildren();
  const {parts, hosts, runs = 1} = breakdown;
  const total = sum(Object.values(parts), seconds => seconds);
  const bar = make("div", {className: "parts", role: "img"});
  bar.style.width = `${Math.min(100, 100 * total / longest)}%`;
  for (const part of Object.keys(PARTS)) {
    bar.append(swatch(part));
    bar.lastChild.style.width = `${100 * parts[part] / total}%`;
  }
  const byHost = Object.entries(hosts).map(([host, seconds]) => `${host} ${duration(seconds / runs)}`);
  const byPart = Object.keys(PARTS).map(part => partText(breakdown, part));
  cell.title = bar.ariaLabel = visible([...byPart, ...byHost].join("\n"));
  const notable = Object.keys(PARTS).filter(part => parts[part] > NOTABLE * total).sort((a, b) => parts[b] - parts[a]);
  const unknown = parts.other > NOTABLE * total ? ["cpu", "calls"].filter(part => parts[part] == null) : [];
  const text = [...notable, ...unknown].map(part => partText(breakdown, part)).join(" · ");
  cell.replaceChildren(bar, make("small", {}, ...textNodes(text)));
}

let costliest = 0; // the total run time of the task name with the most

const costs = new Table("costs", {
  key: task => task.name,
  sort: "Total",
  limit: 2 * COLLAPSED_ROWS,
  empty: "No tasks have run yet.",
  columns: [
    {title: "Task", of: task => task.name, act: showTrendsOf, label: task => `Charts of ${task.name}`},
    {paint: (cell, task) => drawParts(cell, task, costliest), style: "split"},
    {title: "Total", of: task => task.seconds, show: duration, style: "number"},
    {title: "CPU", of: task => task.parts.cpu, show: duration, style: "number minor"},
    {title: "Database", of: task => task.parts.database || null, show: duration, style: "number minor"},
    {title: "Runs", of: task => task.runs, show: count, style: "number wide"},
    {title: "Errors", of: task => task.failed + task.retried, show: count, style: "number wide"},
    {title: "Wait p95", of: task => task.wait_p95, text: task => wait(task.wait_p95, task), style: "number minor"},
    {title: "Run p95", of: task => task.run_p95, show: duration, style: "number wide"},
  ],
});

const signed = seconds => seconds == null ? "" : (seconds < 0 ? "−" : "+") + duration(Math.abs(seconds));

/** Return the column of the runs "before" or "after" a deploy. Both bars of a row have the same scale. */
const sideColumn = (title, side) => ({title, of: task => task[side]?.average, style: "split", paint: (cell, task) => {
  const own = task[side];
  if (!own) return cell.replaceChildren("no runs before");
  drawParts(cell, own, own.runs * Math.max(task.before?.average ?? 0, task.after.average));
  const queries = own.queries ? `, ${(own.queries / own.runs).toFixed(1)} queries` : "";
  const runs = make("span", {className: "soft"}, ` · ${counted(own.runs, "run")} ${side}`);
  cell.prepend(duration(own.average), queries, runs);
}});

const changes = new Table("changes", {
  key: task => task.name,
  empty: "None of this deploy's runs is stored yet.",
  columns: [
    {title: "Task", of: task => task.name, act: showTrendsOf},
    sideColumn("Before", "before"),
    sideColumn("After", "after"),
    {title: "Change", of: task => task.change, show: signed, style: "number"},
    {title: "In all", of: task => task.total_change, show: signed, style: "number wide"},
  ],
});

let chosenDeploy = ""; // its time, or nothing for the latest

function showChanges({deploys = [], deploy, changes: rows = []}) {
  const options = deploys.map(value => make("option", {value, selected: value === deploy}, day(value * 1000)));
  find("deploy").replaceChildren(...options.toReversed());
  find("changes-box").hidden = !deploy;
  changes.fill(rows);
}

find("deploy").onchange = () => {
  chosenDeploy = find("deploy").value;
  showPerformance();
};

const perMinute = number => number == null ? "" : `${number < 10 ? +number.toFixed(1) : count(number)}/min`;
const trendCharts = new Charts("trends", [
  ["Runs", [["runs", "all"], ["failed", "failed"], ["retried", "retried"]], perMinute, 1],
  ["Wait", [["wait_p95", "p95"], ["wait_p50", "median"]], duration, .01],
  ["Run time", [["run_p95", "p95"], ["run_p50", "median"]], duration, .01],
]);

let trendsRead = {}; // the last read: its path, and when

/** Read the costs of all nodes, if the choice has changed or new ones are due. */
async function showPerformance() {
  const choice = find("trends-task");
  const path = `performance?${query({span: find("trends-span").value, task: choice.value, deploy: chosenDeploy})}`;
  if (path === trendsRead.path && latest.time - trendsRead.time < trendsRead.interval) return;
  const read = trendsRead = {path, time: latest.time, interval: TRENDS_INTERVAL};
  await attempt(async () => {
    const answer = await request(path);
    const {tasks: listed, points, starts, is_stored: isStored, notes} = answer;
    if (read !== trendsRead) return;
    showChanges(answer);
    if (!listed.length) read.interval /= 10;
    costliest = listed[0]?.seconds;
    costs.fill(listed);
    const names = [...new Set([choice.value, ...listed.map(task => task.name)])].filter(Boolean).sort();
    const options = names.map(value => make("option", {value, selected: value === choice.value}, visible(value)));
    choice.replaceChildren(choice.options[0], ...options);
    trendCharts.starts = starts;
    trendCharts.points = points.map(point => {
      const rates = ["runs", "failed", "retried", "stamped"].map(name => [name, 60 * point[name] / point.seconds]);
      const end = point.time + point.seconds; // where it is drawn, so that no run shows before it happened
      const deploy = starts.findLast(({time}) => time >= point.time && time < end)?.time;
      return {...point, ...Object.fromEntries(rates), from: point.time, time: end, deploy};
    });
    trendCharts.draw();
    find("trends").hidden = choice.parentElement.hidden = !points.length;
    const why = isStored ? "The charts begin after the first full minute" : "For charts, set [task] history = 24h";
    setText(find("trends-title"), `${choice.value || "All tasks"} on all nodes`);
    setText(find("trends-note"), [points.length ? "dashed lines mark starts and reloads" : why, ...notes].join(". "));
    const span = points.length ? `in the ${find("trends-span").selectedOptions[0].text}` : "so far";
    const mixed = starts.length ? ", across deploys" : "";
    setText(find("costs-note"), `the bar is all run time ${span}, and the text an average run${mixed}`);
  }, error => {
    read.interval /= 10;
    setText(find("trends-note"), sentence(`No figures: ${error}`));
  });
}

function showTrendsOf({name}) {
  if (find("trends").hidden) return search(name);
  find("trends-task").value = name;
  find("trends-title").scrollIntoView({block: "nearest"});
  showPerformance();
}

find("trends-task").onchange = find("trends-span").onchange = showPerformance;
