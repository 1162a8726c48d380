"""The list of all rules about a deployment. MAINTAINING.md says how to add one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from greenworker.control.diagnosis import (
    backlogs,
    errors,
    holds,
    losses,
    memory,
    queues,
    refusals,
    schedule,
    servers,
    stuck,
    workers,
)
from greenworker.control.diagnosis.model import OK, Deployment, Finding


def always(found: Deployment) -> bool:
    return True


def for_doctor(found: Deployment) -> bool:
    return bool(found.broker_url)


def for_dashboard(found: Deployment) -> bool:
    return not for_doctor(found)


def has_workers(found: Deployment) -> bool:
    """The dashboard knows its own workers, even if remote control is off."""
    return for_dashboard(found) or has_vitals(found)


def has_vitals(found: Deployment) -> bool:
    return bool(found.vitals)


def has_facts(found: Deployment) -> bool:
    return bool(found.facts)


def has_schedule(found: Deployment) -> bool:
    return bool(found.schedule.entries)


def has_rabbitmq(found: Deployment) -> bool:
    return has_facts(found) and found.broker is not None and found.broker.product == "RabbitMQ"


class Rule(NamedTuple):
    """If a rule ``applies``, but nothing is found under the heading ``check``, the doctor prints ``all_clear``."""

    find: Callable[[Deployment], Iterable[Finding]]
    applies: Callable[[Deployment], bool] = always
    check: str = ""
    all_clear: str = ""


RULES = (
    # The servers
    Rule(servers.check_broker, for_doctor),
    Rule(servers.check_broker_room),
    Rule(servers.check_backend),
    Rule(servers.check_clocks),
    # What is happening now
    Rule(workers.check_lost_nodes, for_doctor),
    Rule(stuck.check_cpu),
    Rule(stuck.check_stuck, has_vitals, "stuck", "No hanging tasks keep others from starting"),
    Rule(holds.check_holds, has_vitals, "held", "No default holds back a backlog of tasks that mostly wait"),
    Rule(queues.check_consumers, for_doctor),
    Rule(queues.check_each_consumer, for_dashboard),
    Rule(queues.check_queues),
    Rule(backlogs.check_backlogs, has_workers, "backlog", "No consumed queue is falling behind"),
    Rule(errors.check_breakers),
    Rule(errors.check_retries, has_workers, "retries", "No task keeps retrying without success"),
    Rule(errors.check_failures),
    Rule(refusals.check_outages),
    Rule(refusals.check_failing_hosts),
    Rule(refusals.check_refusals),
    Rule(schedule.check_schedule, has_schedule, "schedule", "No periodic task is overdue"),
    Rule(schedule.check_fault, for_doctor),
    Rule(stuck.check_long_runs),
    Rule(memory.check_memory, has_vitals, "memory", "No worker's memory keeps growing"),
    Rule(workers.check_task_controls),
    # The workers' settings, and how their tasks have done since the start
    Rule(workers.check_files, has_facts, "files", "The open file limits suit the concurrency"),
    Rule(workers.check_connections, has_facts, "connections", "No task has lately failed for lack of a connection"),
    Rule(workers.check_drivers, has_facts, "drivers", "No driver that is known to block is loaded"),
    Rule(workers.check_integrations, has_facts, "integrations", "No worker reports an active integration"),
    Rule(workers.check_acks, has_facts, "acks", "All tasks are acknowledged after they have run"),
    Rule(workers.check_blocking, has_facts, "blocking", "No green task has blocked the others"),
    Rule(workers.check_isolation, has_facts),
    Rule(
        workers.check_time_limits,
        has_rabbitmq,
        "time limits",
        "No time limit exceeds consumer_timeout (30m unless a queue sets it)",
    ),
    Rule(losses.check_losses),
    Rule(losses.check_receivers),
)


def check_deployment(found: Deployment) -> Iterator[Finding]:
    """Apply the rules."""
    for rule in RULES:
        if rule.applies(found):
            yield from rule.find(found)


def all_clears(found: Deployment, findings: Iterable[Finding]) -> list[Finding]:
    """Return a line for each rule that has looked at the workers, and has none of these ``findings``."""
    reported = {each.check for each in findings}
    silent = [rule for rule in RULES if rule.all_clear and rule.check not in reported]
    return [Finding(OK, rule.check, rule.all_clear) for rule in silent if rule.applies(found)]
