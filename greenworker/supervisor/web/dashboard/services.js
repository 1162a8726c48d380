// The hosts that tasks call, and the backlogs that wait for a limit.

/** Fill a cell with a paragraph for each text that is not empty. `lines` has pairs of a text and its CSS class. */
function paintLines(cell, lines) {
  const shown = lines.filter(([text]) => text);
  while (cell.children.length > shown.length) cell.lastChild.remove();
  shown.forEach(([text, mark = ""], index) => {
    const line = cell.children[index] ?? cell.appendChild(make("p"));
    setName(line, text);
    line.className = mark;
  });
}

const services = new Table("service-hosts", {
  key: each => each.host,
  sort: "Calls/min",
  empty: "No HTTP or SMTP calls have been observed.",
  columns: [
    {title: "Host", of: each => each.host},
    {title: "Tasks", of: each => each.tasks.join(", "), style: "minor"},
    {title: "At once", of: each => each.running, show: count, style: "number"},
    {title: "Waiting", of: each => each.waiting, show: count, style: "number"},
    {title: "Wait", of: each => each.wait_seconds, show: duration, style: "number minor"},
    {title: "Calls/min", of: each => each.calls_per_minute, show: count, style: "number minor"},
    {title: "Per call", of: each => each.seconds, show: duration, style: "number minor"},
    {
      title: "Refused", of: each => each.refusals, show: count, style: "number",
      mark: each => each.refusals_per_minute ? "bad" : "",
    },
    {title: "Failed", of: each => each.failures, show: count, style: "number minor"},
    {title: "Last failure", of: each => each.last_failure, style: "soft minor"},
    {
      title: "Limit", of: each => each.terms.join(), style: "lines",
      paint: (cell, {terms, pause, reason}) =>
        paintLines(cell, [...terms.map(term => [term]), [pause, "warn"], [reason, "soft"]]),
    },
  ],
});

function showServices(now) {
  services.fill(now.services);
  const whose = fleet.nodes.length ? "tasks call on all greenworker nodes" : "this worker's tasks call";
  setText(find("services-note"), `the busiest hosts that ${whose}, the limited ones, and those that keep failing`);
}

function whoseBacklog({tasks, part, key}) {
  const unknown = latest.detailed ? "one key" : "one key, which the token shows";
  return [[tasks.join(", ")], [{key: key || unknown, rest: "all other keys"}[part], "soft"]];
}

function timeNeeded({seconds, is_lower_bound: isLowerBound}) {
  if (seconds == null) return "unknown";
  return isLowerBound ? atLeast(seconds) : `about ${duration(seconds)}`;
}

function whyWaiting({limit, terms, seconds, note}) {
  const remark = note || (seconds == null ? "None has finished lately" : "");
  return [[limit], ...terms.map(term => [term, "soft"]), [remark, "warn"]];
}

const limited = new Table("limited", {
  key: each => each.position,
  columns: [
    {title: "Tasks", of: each => each.tasks.join(), paint: (cell, each) => paintLines(cell, whoseBacklog(each))},
    {title: "Limit", of: each => each.limit, style: "lines", paint: (cell, each) => paintLines(cell, whyWaiting(each))},
    {title: "Waiting", of: each => each.waiting, show: count, style: "number"},
    {title: "Needs", of: each => each.seconds ?? Infinity, text: timeNeeded, style: "number"},
  ],
});

function showLimited(now) {
  limited.fill(now.limited.map((each, position) => ({...each, position})));
  find("limited-box").hidden = !now.limited.length;
}
