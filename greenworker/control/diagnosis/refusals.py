"""Finds services that are down or refuse calls, and tasks that succeed although their calls are refused."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from greenworker.base.host_failures import CLOSED, INTERRUPTED
from greenworker.control.diagnosis.model import (
    MAX_NAMES,
    MIN_BURSTS,
    ONE_BURST,
    WARNING,
    Deployment,
    Finding,
    Sections,
    format_sections,
    listing,
    max_running,
    section_for,
)
from greenworker.control.diagnosis.vitals import FailingHosts, NodeVitals, Refusals

HEADROOM = 0.8  # of what the service has accepted
MAX_HOSTS = 5  # that a finding names
MIN_FAILURES = 5  # calls in a row to one host, or hosts
MAX_TASKS = 5  # for which a section is printed
# A worker that lacks CPU time causes these failures itself, by being slow to send a request or to read the answer.
FROM_SLOWNESS = frozenset({"timeout", "HTTP 408", INTERRUPTED, CLOSED})
RETRY = "have the task retry a refused call"
WITHIN = "stay within what the service has accepted"
OCCASIONAL = "Most calls are accepted, so look for one broken customer first. If the load is to blame, try"
LIMIT_THE_TASKS = (
    "set max_running in [limit TASK] too, so that the tasks wait before they start. Now their calls wait for the "
    "limit in a [host] section, during which their time limits go on running"
)
ONE_REFUSAL = "A single refusal does not show whether a limit would help"
EACH_WORKER = "A limit without running_scope = cluster counts for each worker by itself."
NEEDS_STORE = "# This also needs [cluster] store_url, with the URL of a Redis or PostgreSQL server."


class Hosts(NamedTuple):
    """The hosts that share a finding, and what the nodes report of them. Often there is only one."""

    names: Sequence[str]
    reports: Sequence[Refusals]

    @property
    def are_customers(self) -> bool:
        """Whether only some runs call each, so that a limit or a breaker for the whole task would hit all others."""
        return len(self.names) > 1 or all(report.is_one_of_many for report in self.reports)


def _blamed_refusals(node: NodeVitals, by_host: Mapping[str, Refusals]) -> Mapping[str, Refusals]:
    """Leave out the refusals that the node's lack of CPU time explains. ``check_cpu`` reports that."""
    if not node.is_starved:
        return by_host
    return {host: report for host, report in by_host.items() if report.refusal not in FROM_SLOWNESS}


def _blamed_failures(node: NodeVitals) -> FailingHosts:
    """Like ``_blamed_refusals``, for the hosts whose last call has failed."""
    if not node.is_starved:
        return node.failing_hosts
    worst = {name: host for name, host in node.failing_hosts.worst.items() if host.failure not in FROM_SLOWNESS}
    # The node describes only the worst, so there is no telling how the others have failed.
    return FailingHosts(count=len(worst), is_complete=False, worst=worst)


def _group_hosts(nodes: Iterable[Mapping[str, Refusals]]) -> Iterator[Hosts]:
    """Group the hosts in the nodes' reports, for one finding each.

    A service that its tasks always call is a group by itself. Customers' hosts, such as the targets of webhooks, form
    one group if the same tasks call them.
    """
    reports: dict[str, list[Refusals]] = defaultdict(list)
    for by_host in nodes:
        for host, report in by_host.items():
            reports[host].append(report)
    by_callers = defaultdict(list)
    for host in sorted(reports):
        callers = frozenset(task for report in reports[host] for task in (*report.tasks, *report.runs))
        by_callers[callers].append(host)
    for hosts in by_callers.values():
        are_many = len(hosts) > MAX_NAMES
        customers = [host for host in hosts if are_many or Hosts([host], reports[host]).are_customers]
        if customers:
            yield Hosts(customers, [report for host in customers for report in reports[host]])
        yield from (Hosts([host], reports[host]) for host in hosts if host not in customers)


def check_outages(found: Deployment) -> Iterator[Finding]:
    protected = {breaker.name for breaker in found.breakers}
    for hosts in _group_hosts(_blamed_refusals(node, node.outages) for node in found.vitals.values()):
        if tasks := sorted({task for report in hosts.reports for task in report.tasks} - protected):
            calls = sum(report.calls for report in hosts.reports)
            refusals = listing(report.refusal for report in hosts.reports)
            text = f"The last {calls:,} calls of {listing(tasks)} to {listing(hosts.names)} have failed ({refusals})"
            yield Finding(WARNING, "outages", text, _outage_fix(found, hosts, tasks), "service_down", hosts.names[0])


def _outage_fix(found: Deployment, hosts: Hosts, tasks: Sequence[str]) -> str:
    fix = (
        "repair the service. A circuit breaker would pause these tasks during an outage. It counts only "
        "the runs that raise or retry."
    )
    swallowed = [
        node.swallowed[host] for node in found.vitals.values() for host in hosts.names if host in node.swallowed
    ]
    swallowing_tasks = {task for report in swallowed for task in report.runs}  # its keys are task names
    if catching := swallowing_tasks.intersection(tasks):
        fix += f" First change {listing(catching)} to raise or retry when a call is refused."
    sections = "\n".join(_breaker_section(task, hosts) for task in tasks[:MAX_TASKS])
    if "per argument NAME" in sections:
        fix += " For NAME, put the argument that names the customer. For a URL, write per host of argument NAME."
    return f"{fix} If the task has a section already, add the line there:\n{_with_store(found, sections)}"


def _breaker_section(task: str, hosts: Hosts) -> str:
    section = f"[{section_for('limit', task)}]\npause_after = 5 failures in 1m"
    if not hosts.are_customers:
        return section
    return f"{section} {hosts.reports[0].keys.get(task) or 'per argument NAME'}"


def _with_store(found: Deployment, sections: str) -> str:
    """Add a comment if a worker would refuse to start with only these sections."""
    has_store = all(node.has_limit_store for node in found.vitals.values())
    return sections if has_store else f"{sections}\n{NEEDS_STORE}"


def check_failing_hosts(found: Deployment) -> Iterator[Finding]:
    """Report all hosts whose last call has failed in one finding, because a crawler has hundreds."""
    reports = [_blamed_failures(node) for node in found.vitals.values()]
    worst = {name: host for report in reports for name, host in report.worst.items()}
    calls: Counter[str] = Counter()
    for report in reports:
        calls.update({name: host.calls for name, host in report.worst.items()})
    # The workers mostly call the same hosts, so adding up their counts would give too many.
    count = max([len(worst), *(report.count for report in reports)])
    down = {host for node in found.vitals.values() for host in node.outages}
    are_all_outages = worst.keys() <= down and count <= len(down)  # ``check_outages`` reports those
    is_notable = count >= MIN_FAILURES or any(number >= MIN_FAILURES for number in calls.values())
    if are_all_outages or not is_notable:
        return
    is_exact = len(reports) == 1 and reports[0].is_complete
    callers = {task for host in worst.values() for task in host.tasks}
    named = [f"{name} ({worst[name].failure}, {number:,} in a row)" for name, number in calls.most_common(MAX_HOSTS)]
    text = f"The last call to {'' if is_exact else 'at least '}{count:,} host(s) has failed, in {listing(callers)}"
    fix = (
        "if all hosts fail alike, check this machine's network and resolver. Otherwise start those that are yours, and "
        "correct or remove the addresses of the others; greenworker inspect services has more"
    )
    if all(host.failure == INTERRUPTED for host in worst.values()) and _wait_for_limits(found, callers):
        fix = LIMIT_THE_TASKS
    elif callers - {breaker.name for breaker in found.breakers}:
        fix += (
            ". If a task raises these errors and has its host in an argument, a circuit breaker can pause only the "
            "failing host's tasks, as in pause_after = 5 failures in 1m per host of argument url"
        )
    yield Finding(WARNING, "hosts", f"{text}: {', '.join(named)}", fix, "failing_hosts")


def _wait_for_limits(found: Deployment, tasks: Set[str]) -> bool:
    """Return whether the calls of any of these tasks wait for a host's limit."""
    reports = (facts for node in found.facts.values() for name, facts in node.tasks.items() if name in tasks)
    return any(facts.limiting_section for facts in reports)


def check_refusals(found: Deployment) -> Iterator[Finding]:
    for hosts in _group_hosts(_blamed_refusals(node, node.swallowed) for node in found.vitals.values()):
        runs: Counter[str] = Counter()
        for report in hosts.reports:
            runs.update(report.runs)
        refusals = listing(report.refusal for report in hosts.reports)
        advice, sections = _limit_advice(found, hosts)
        if runs:
            text = (
                f"{runs.total():,} run(s) of {listing(runs)} succeeded although their call to {listing(hosts.names)} "
                f"failed ({refusals}), so their work may be lost"
            )
            fix = RETRY + advice
        elif sections:
            calls = sum(report.calls for report in hosts.reports)
            tasks = listing(task for report in hosts.reports for task in report.tasks)
            text = f"{hosts.names[0]} has refused {calls:,} calls of {tasks} ({refusals})"
            fix = f"{WITHIN}:\n{format_sections(sections)}"
        else:
            continue
        waits = (node.host_waits.get(hosts.names[0]) for node in found.vitals.values())
        present = next((each.reason for each in waits if each is not None), None)
        if sections and present:
            fix += f"\n# Put this into the {present} that you have, because only one section applies to a host."
        if present and len(hosts.reports) > 1:
            fix += f"\n# {EACH_WORKER}"
        yield Finding(WARNING, "refusals", text, fix, "refused_calls", hosts.names[0], sections=sections)


def tasks_with_host_cure(found: Deployment) -> set[str]:
    """Return the task names that call a host for which ``check_refusals`` proposes a section."""
    groups = _group_hosts(_blamed_refusals(node, node.swallowed) for node in found.vitals.values())
    reports = (report for hosts in groups if _limit_advice(found, hosts)[1] for report in hosts.reports)
    return {task for report in reports for task in (*report.tasks, *report.runs)}


def _limit_advice(found: Deployment, hosts: Hosts) -> tuple[str, Sections]:
    """Return the text that continues RETRY, and any section for ``doctor --write``, with what the service accepted."""
    if hosts.are_customers:
        return ". Most runs call other hosts, so do not limit the whole task. [host *] limits each host by itself", {}
    if sum(report.calls for report in hosts.reports) == 1:  # how many calls were open at that moment is chance
        return f". {ONE_REFUSAL}", {}
    return _advice_from_refusals(found, hosts)


def _advice_from_refusals(found: Deployment, hosts: Hosts) -> tuple[str, Sections]:
    header = f"host {hosts.names[0].removesuffix(':443')}"
    per_minute = sum(report.per_minute for report in hosts.reports)
    if per_minute >= 1:  # this needs no store, because workers can divide a rate among them
        rate = {header: {"rate_limit": f"{max(1, int(HEADROOM * per_minute))}/m", "rate_scope": "cluster"}}
        return f", or {WITHIN}:\n{format_sections(rate)}", rate
    at_once = sum(report.at_once or 0 for report in hosts.reports)
    is_known = all(report.at_once is not None for report in hosts.reports)
    if is_known and not at_once:
        return ". No limit would help: the service also refuses with few calls at once", {}
    has_refused_only_once = all(report.bursts < MIN_BURSTS for report in hosts.reports)
    if has_refused_only_once or not is_known:
        return f". {ONE_BURST}", {}
    limits: Sections = {header: max_running(int(HEADROOM * at_once))}
    if not all(node.has_limit_store for node in found.vitals.values()):
        limits = {header: {"max_running": max(1, int(HEADROOM * at_once / len(hosts.reports)))}}
    if all(report.is_occasional for report in hosts.reports):  # a limit might only slow down all other customers
        return f". {OCCASIONAL}:\n{format_sections(limits)}", {}
    return f", or {WITHIN}:\n{format_sections(limits)}", limits
