// The hosts that tasks call.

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
    {title: "Limit", of: each => each.limit, show: count, style: "number"},
    {title: "Reason", of: each => each.reason, style: "soft minor"},
  ],
});

function showServices(now) {
  services.fill(now.services);
}
