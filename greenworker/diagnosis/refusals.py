"""Finds services that are down, and tasks that succeed although their calls are refused, and so may be losing work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from greenworker.diagnosis.model import (
    MIN_BURSTS,
    ONE_BURST,
    WARNING,
    Deployment,
    Finding,
    Row,
    Sections,
    format_sections,
    listing,
    max_running,
    section_for,
)

HEADROOM = 0.8  # of what the service has accepted
MAX_CUSTOMERS = 3  # hosts among many that get a finding of their own; ``check_failing_hosts`` counts all
MAX_HOSTS = 5  # that a finding names
MIN_FAILURES = 5  # calls in a row to one host, or hosts
MAX_TASKS = 5  # for which a section is printed
RETRY = "have the task retry a refused call"
OCCASIONAL = "Most calls are accepted, so look for one broken customer first. If the load is to blame, try"
NEEDS_STORE = "# This also needs [cluster] store_url, with the URL of a Redis or PostgreSQL server."


def _by_host(found: Deployment, key: str) -> dict[str, list[Row]]:
    by_host: dict[str, list[Row]] = {}
    for node in found.vitals.values():
        for host, row in node.get(key, {}).items():  # an older node has none
            by_host.setdefault(host, []).append(row)
    return by_host


def _to_report(found: Deployment, key: str) -> dict[str, list[Row]]:
    """Like ``_by_host``, but of the hosts that only some runs call, keep those with the most refusals."""
    by_host = _by_host(found, key)
    customers = {
        host: sum(row.get("calls") or sum(row["runs"].values()) for row in rows)
        for host, rows in by_host.items()
        if all(row.get("is_one_of_many") for row in rows)
    }
    worst = dict(Counter(customers).most_common(MAX_CUSTOMERS))
    return {host: rows for host, rows in by_host.items() if host in worst or host not in customers}


def _with_store(found: Deployment, sections: str) -> str:
    """Add a comment if a worker would refuse to start with only these sections."""
    has_store = all(node.get("has_limit_store", True) for node in found.vitals.values())
    return sections if has_store else f"{sections}\n{NEEDS_STORE}"


def check_outages(found: Deployment) -> Iterator[Finding]:
    protected = {breaker["name"] for breaker in found.breakers}
    swallowed = _by_host(found, "swallowed")
    for host, rows in _to_report(found, "outages").items():
        tasks = sorted({task for row in rows for task in row["tasks"]} - protected)
        if not tasks:
            continue
        calls = sum(row["calls"] for row in rows)
        text = f"{host} has refused the last {calls:,} calls ({rows[0]['refusal']}) of {listing(tasks)}"
        sections = "\n".join(_breaker_section(task, rows[0]) for task in tasks[:MAX_TASKS])
        fix = (
            "repair the service. A circuit breaker would pause these tasks during an outage. It counts only "
            "the runs that raise or retry."
        )
        if catching := [task for row in swallowed.get(host, ()) for task in row["runs"] if task in tasks]:
            fix += f" First change {listing(catching)} to raise or retry when a call is refused."
        if "per argument NAME" in sections:
            fix += " For NAME, put the argument that names the customer. For a URL, write per host of argument NAME."
        fix += f" If the task has a section already, add the line there:\n{_with_store(found, sections)}"
        yield Finding(WARNING, "outages", text, fix, "service_down", host)


def check_failing_hosts(found: Deployment) -> Iterator[Finding]:
    """Report them all in one finding, because a crawler has hundreds."""
    reports = [node["failing_hosts"] for node in found.vitals.values() if "failing_hosts" in node]  # 0.10.0 has none
    rows = {host: row for report in reports for host, row in report["worst"].items()}
    calls: Counter[str] = Counter()
    for report in reports:
        calls.update({host: row["calls"] for host, row in report["worst"].items()})
    count = max([len(rows), *(report["count"] for report in reports)])  # workers share most of their hosts
    is_reported = rows.keys() <= _to_report(found, "outages").keys() and count == len(rows)
    if is_reported or max(count, *calls.values()) < MIN_FAILURES:
        return
    is_exact = len(reports) == 1 and reports[0]["is_complete"]
    callers = {task for row in rows.values() for task in row["tasks"]}
    worst = [f"{host} ({rows[host]['failure']}, {number:,} in a row)" for host, number in calls.most_common(MAX_HOSTS)]
    text = (
        f"The last call to {'' if is_exact else 'at least '}{count:,} host(s) has failed, in {listing(sorted(callers))}"
    )
    fix = (
        "if all hosts fail alike, check this machine's network and resolver. Otherwise correct or remove their "
        "addresses; greenworker inspect services has more"
    )
    if callers - {breaker["name"] for breaker in found.breakers}:
        fix += (
            ". To pause only a failing host's tasks, give them a circuit breaker, such as "
            "pause_after = 5 failures in 1m per host of argument url"
        )
    yield Finding(WARNING, "hosts", f"{text}: {', '.join(worst)}", fix, "failing_hosts")


def _breaker_section(task: str, outage: Row) -> str:
    section = f"[{section_for('limit', task)}]\npause_after = 5 failures in 1m"
    if not outage.get("is_one_of_many"):
        return section
    key = outage.get("keys", {}).get(task) or "per argument NAME"  # without one, it would pause every customer
    return f"{section} {key}"


def check_refusals(found: Deployment) -> Iterator[Finding]:
    for host, rows in _to_report(found, "swallowed").items():
        runs: Counter[str] = Counter()
        for row in rows:
            runs.update(row["runs"])
        text = (
            f"{runs.total():,} run(s) of {listing(runs)} succeeded although {host} refused their call "
            f"({rows[0]['refusal']}), so their work may be lost"
        )
        tasks = [task for task, _ in runs.most_common(MAX_TASKS)]
        fix, sections = _fix(found, tasks, rows)
        yield Finding(WARNING, "refusals", text, f"{RETRY}{fix}", "refused_calls", host, sections=sections)


def _fix(found: Deployment, tasks: Sequence[str], rows: Sequence[Row]) -> tuple[str, Sections]:
    """Return the rest of the advice, and sections that divide what the service has accepted among the tasks."""
    if all(row.get("is_one_of_many") for row in rows):
        return ". Most runs call other hosts, so do not limit the whole task", {}
    share = HEADROOM / len(tasks)
    at_once = sum(row["at_once"] for row in rows)
    per_minute = sum(row["per_minute"] or 0 for row in rows)
    if per_minute >= 1:
        keys: Row = {"rate_limit": f"{max(1, int(share * per_minute))}/m", "rate_scope": "cluster"}
    elif at_once and max(row.get("bursts", MIN_BURSTS) for row in rows) < MIN_BURSTS:  # 0.9.0 does not count them
        return f". {ONE_BURST}", {}
    elif at_once:
        keys = max_running(int(share * at_once))
    else:
        return ". No limit would help: the service also refuses with few calls at once", {}
    sections = {section_for("limit", task): keys for task in tasks}
    text = format_sections(sections)
    if per_minute < 1:  # without a store, workers divide a rate among them
        text = _with_store(found, text)
        if all(row.get("is_occasional") for row in rows):  # a limit might only slow down all other customers
            return f". {OCCASIONAL}:\n{text}", {}
    return f", or stay within what the service has accepted:\n{text}", sections
