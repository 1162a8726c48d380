"""The findings about the broker and the result backend: their room, their settings and their clocks."""

from __future__ import annotations

from collections.abc import Iterator

from greenworker.base.units import format_duration
from greenworker.broker.health import ServerHealth
from greenworker.control.diagnosis.model import OK, PROBLEM, RECENT, UNKNOWN, WARNING, Deployment, Finding, listing

MAX_SKEW = 2.0  # seconds
NO_EVICTION = "set maxmemory-policy to noeviction, and keep caches on another server"
ALARM_FIXES = {
    ("RabbitMQ", "memory"): "consume or purge the longest queues, or raise vm_memory_high_watermark",
    ("Redis", "memory"): "consume or purge the longest queues, let results expire sooner, or raise maxmemory",
    ("Redis", "disk"): "free disk space on its machine; its log says why it cannot save",
}


def check_broker(found: Deployment) -> Iterator[Finding]:
    if found.broker is not None:
        yield from _check_setup("broker", found.broker_url, found.broker)


def check_broker_room(found: Deployment) -> Iterator[Finding]:
    if found.broker is not None:
        has_just_evicted = found.evicted_at is not None and found.time - found.evicted_at < RECENT
        yield from _check_room("broker", found.broker, has_just_evicted=has_just_evicted)


def check_backend(found: Deployment) -> Iterator[Finding]:
    if found.backend is not None:
        yield from _check_setup("backend", found.backend_url, found.backend)
        yield from _check_room("backend", found.backend, has_just_evicted=False)


def check_clocks(found: Deployment) -> Iterator[Finding]:
    skewed = [f"{name} ({offset:+.0f}s)" for name, offset in found.clock_offsets.items() if abs(offset) > MAX_SKEW]
    if skewed:
        text = f"Clocks differ from this machine's, so ETAs and expiry times are off: {listing(skewed)}"
        yield Finding(WARNING, "clocks", text, "synchronize the machines with NTP")
    elif found.clock_offsets:
        yield Finding(OK, "clocks", f"The clocks agree within {format_duration(MAX_SKEW)}")


def _product(health: ServerHealth) -> str:
    return "Redis" if health.product == "Valkey" else health.product


def _check_setup(role: str, url: str, health: ServerHealth) -> Iterator[Finding]:
    yield Finding(OK, role, f"{health.product} {health.version or '(version unknown)'} at {url}")
    if health.product == "PostgreSQL":  # which has no alarms
        yield _check_schema(health.schema_revision or 0)
        if health.old_snapshot is None:
            yield Finding(OK, "vacuum", f"No old transaction keeps dead rows in the {role}")
    elif health.alarms is None:
        yield Finding(UNKNOWN, "alarms", f"The {role} does not tell whether it is short of memory or disk space")
    elif not health.alarms:
        yield Finding(OK, "alarms", f"The {role} has no memory or disk alarm")
    if _product(health) == "Redis":
        yield _check_eviction_policy(role, health)


def _check_schema(revision: int) -> Finding:
    if not revision:
        return Finding(UNKNOWN, "schema", "There is no schema yet. The first worker or sender creates it")
    return Finding(OK, "schema", f"The schema has revision {revision}")


def _check_eviction_policy(role: str, health: ServerHealth) -> Finding:
    policy = health.eviction_policy
    if policy is None:
        return Finding(UNKNOWN, "eviction", f"The {role} does not tell its maxmemory-policy; it should be noeviction")
    if policy == "noeviction" or health.memory_limit_bytes == 0:
        return Finding(OK, "eviction", f"The {role} does not evict keys")
    when = f"When its memory is full, the {role} deletes"
    if role == "broker" and policy.startswith("allkeys"):
        return Finding(PROBLEM, "eviction", f"{when} whole queues ({policy})", NO_EVICTION)
    return Finding(WARNING, "eviction", f"{when} results and locks ({policy})", NO_EVICTION)


def _check_room(role: str, health: ServerHealth, *, has_just_evicted: bool) -> Iterator[Finding]:
    """Report signs that the "broker" or "backend" (``role``) is running out of memory or disk space.

    These are its alarms, whatever keeps PostgreSQL from removing deleted rows (``old_snapshot``), and evicted keys.
    """
    for alarm in health.alarms or ():
        text = f"The {role} has a {alarm} alarm, and may accept nothing new"
        fix = ALARM_FIXES.get((_product(health), alarm), f"free {alarm} space on its machine")
        yield Finding(PROBLEM, "alarms", text, fix, "alarm", alarm)
    if holder := health.old_snapshot:
        text = f"An old snapshot keeps dead rows in the {role}, which slows the workers. It belongs to {holder}"
        fix = "end that transaction, or drop that slot; idle_in_transaction_session_timeout ends forgotten ones"
        yield Finding(WARNING, "vacuum", text, fix, "old_snapshot")
    may_evict_again = has_just_evicted or health.eviction_policy != "noeviction"
    if health.evicted_keys and may_evict_again:
        text = f"The {role} has evicted {health.evicted_keys:,} key(s) since it started, so data may have been lost"
        yield Finding(PROBLEM if has_just_evicted else WARNING, "eviction", text, NO_EVICTION, "evictions")
