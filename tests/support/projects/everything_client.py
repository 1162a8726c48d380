"""A client of ``everything``, which runs all CHECKS and prints their outcomes as JSON.

    PROJECT_BROKER=... PROJECT_BACKEND=... PROJECT_JOURNAL=... python everything_client.py [NAME...]

The checks with these names are skipped.

It sends everything before it collects any result, so that the run takes little longer than its slowest check.
"""

import json
import os
import sys
import time
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path

from celery import Signature, chain, chord, group
from celery.exceptions import TimeoutError as NoAnswer
from celery.result import AsyncResult, GroupResult, ResultSet

from tests.support.projects import everything as project
from tests.support.projects.everything import add, app, fails, request, retries, shown, total

BEGIN = time.monotonic()
DEADLINE = BEGIN + 100.0  # for all results together
ENDED = "postrun" if project.HAS_RECEIVERS else "ends"  # the last line of a run
SOON = 3.0  # countdown of tasks that get revoked first: remote control can be slow on a busy machine


def soon():
    return datetime.now(UTC) + timedelta(seconds=0.1)


def journal_has(task_id, event, run=None):
    text = Path(os.environ["PROJECT_JOURNAL"]).read_text()
    lines = text[: text.rfind("\n") + 1].splitlines()  # the last one may be half written
    found = (json.loads(line)[1:4] for line in lines)
    return any(one == task_id and what == event and run in {None, number} for one, number, what in found)


def left():
    """Return the seconds left until the deadline."""
    return max(0.1, DEADLINE - time.monotonic())


def wait_for(condition, what):
    while not condition():
        if time.monotonic() > DEADLINE:
            return f"did not happen: {what}"
        time.sleep(0.02)
    return None


class Noted:
    """The result of a task that stores no final state. The journal shows when it has finished."""

    def __init__(self, result, line=ENDED):
        self.result = result
        self.line = line

    def collect(self):
        wait_for(lambda: journal_has(self.result.id, self.line), f"{self.line} of {self.result.id}")
        return describe(self.result, wait=False)


def describe(result, wait=True):
    """Describe a result as a client sees it."""
    if isinstance(result, Noted):
        return result.collect()
    if isinstance(result, ResultSet):
        answer = {"results": [describe(each) for each in result.results]}
        if isinstance(result, GroupResult):
            answer |= {"id": result.id, "parent": result.parent and describe(result.parent)}
        return answer
    if isinstance(result, (list, tuple)):
        return [describe(each) for each in result]
    if not isinstance(result, AsyncResult):
        return result
    if wait:
        try:
            result.get(timeout=left(), propagate=False, interval=0.02)
        except NoAnswer:
            return {"id": result.id, "state": f"still {result.state}"}
    answer = {"id": result.id, "state": result.state, "value": result.result, "name": result.name}
    if result.traceback:
        answer["traceback"] = result.traceback.splitlines()[-1]
    if children := result.children:
        answer["children"] = [[type(child).__name__, child.id] for child in children]
    if result.parent is not None:
        answer["parent"] = describe(result.parent)
    return answer


def protocol_1(task, *args, **options):
    """Send in the format of Celery 3."""
    app.conf.task_protocol = 1
    app.amqp.__dict__.pop("create_task_message", None)  # it is cached
    try:
        return task.apply_async(args, **options)
    finally:
        app.conf.task_protocol = 2
        app.amqp.__dict__.pop("create_task_message", None)


def stamped(signature):
    signature.stamp(customer="smith", order=[1, 2])
    return signature.apply_async()


def revoked(signature, **how):
    """Send the task with a countdown, and revoke it before it is due."""
    result = signature.apply_async(countdown=SOON)
    result.revoke(**how)
    return result


def revoked_unwatched():
    """Its state is stored when the worker receives the revoke, not when it receives the message."""
    result = revoked(project.quiet.si(1))

    def end():
        wait_for(lambda: result.state == "REVOKED", f"{result.id} to be revoked")
        return Noted(result, "revoked").collect() if project.HAS_RECEIVERS else describe(result)

    return end


def terminated(signature):
    """Terminate the task while it runs."""
    result = signature.apply_async()

    def end():
        wait_for(lambda: journal_has(result.id, "sleeps"), f"{result.id} to be started")
        result.revoke(terminate=True)
        return describe(result)

    return end


def followed(signature, line="old errback", run=None):
    """Also wait for the tasks that follow it, because the worker is stopped once all results are in."""
    result = signature.apply_async()

    def end():
        answer = describe(result)
        wait_for(lambda: journal_has(result.id, line, run), f"{line} of {result.id}")
        return answer

    return end


def linked(signature):
    """Also wait for its links, which a prefork worker may otherwise still hold when it is stopped."""
    result = signature.apply_async()

    def end():
        answer = describe(result)
        describe(result.children)
        return answer

    return end


def succeeded(result):
    """Wait for success, although an earlier run may have stored a failure."""

    def end():
        key = app.backend.get_key_for_task(result.id)  # the client's caches would keep the failure
        wait_for(lambda: b'"SUCCESS"' in (app.backend.get(key) or b""), f"{result.id} to succeed")
        return {"value": json.loads(app.backend.get(key))["result"]}

    return end


def revoked_by_stamp(signature):
    stamp = uuid.uuid4().hex
    signature.stamp(batch=stamp)
    result = signature.apply_async(countdown=SOON)
    app.control.revoke_by_stamped_headers({"batch": stamp})
    return result


def revoked_in_chord():
    task_id = str(uuid.uuid4())
    result = chord([add.si(1), add.si(2).set(task_id=task_id, countdown=SOON)], total.s())()
    app.control.revoke(task_id)
    return result


def saved():
    result = group(add.s(1), add.s(2))()
    result.save()

    def restore():
        found = GroupResult.restore(result.id)
        answer = describe(found)
        result.delete()
        return [answer, found == result, GroupResult.restore(result.id)]

    return restore


def interleaved():
    results = [project.outer.delay(number) for number in range(300)]
    return lambda: {"value": sorted({shown(result.get(timeout=left())) for result in results})}


def ended_outside(name, task):
    """Return checks for a task that is interrupted or never starts, so that its own code has no influence."""
    return {
        f"{name}, linked": task.clone().set(
            link=add.si(1), link_error=[project.new_errback.s(), project.old_errback.s()]
        ),
        f"{name}, in a chord": chord([add.s(1), task.clone()], total.s()),
    }


# The checks, by name. Each is a signature to send, a function that returns a result, or a function that returns a
# callable that produces the result later.
CHECKS = {
    # Outcomes decided outside the task body. They come first because RabbitMQ drops messages that expire in a queue.
    **ended_outside("hard limit", project.hard_limit.si()),
    **ended_outside("soft limit", project.soft_limit.si()),
    **ended_outside("expired", add.si(1).set(countdown=0.9, expires=0.6)),
    "hard limit, in a chain": chain(project.hard_limit.si(), add.s(1)),
    "hard limit, swallowed": project.swallows.s(),
    "hard limit, computes": project.computes.s(),
    "soft limit, caught": project.sleeps.s(30).set(soft_time_limit=0.3),
    "soft limit above the hard one": project.sleeps.s(30).set(soft_time_limit=0.9, time_limit=0.4),
    "revoked": lambda: revoked(add.si(1)),
    "revoked in a chord": revoked_in_chord,
    "revoked, ignored result": revoked_unwatched,
    "revoked by its stamp": lambda: revoked_by_stamp(add.si(1)),
    "revoked by its stamp, ignored result": lambda: Noted(revoked_by_stamp(project.quiet.si("stamped")), "revoked"),
    "terminated": lambda: terminated(project.sleeps.si(30)),
    "own Request: fails": project.has_own_request.s("fails"),
    "own Request: succeeds": project.has_own_request.s("succeeds").set(time_limit=20),
    "own Strategy": project.has_own_strategy.s(1).set(headers={"mine": 1}),
    "own Strategy: eta": lambda: project.has_own_strategy.apply_async((2,), eta=soon()),
    "own Request: times out": project.has_own_request.s("times out"),
    # what a task sees
    "request": request.s(1, "two", three=[3]),
    "request: options": lambda: linked(request.s(1).set(
        countdown=0.1, expires=3600, priority=5, headers={"mine": 1}, time_limit=20, soft_time_limit=10, shadow="shade",
        link=add.si(1), link_error=project.old_errback.s(), ignore_result=False,
    )),
    "request: eta": lambda: request.apply_async(eta=soon()),
    "request: eta of another zone": lambda: request.apply_async(eta=soon().astimezone(project.zone), expires=30),
    "request: retry": request.s(1, retry=True),
    "request: stamped": lambda: stamped(request.s(1)),
    "request: chain": chain(add.s(1), request.s(2), add.si(3)),
    "request: chord": chord([request.s(1), add.si(2).set(countdown=0.3)], request.s()),
    "request: protocol 1": lambda: protocol_1(request, 1, countdown=0.1),
    "request: protocol 1, links": lambda: protocol_1(request, 1, link=add.si(1), expires=30),
    "300 interleaved tasks": interleaved,
    # retries
    **{
        f"retry: {how}": retries.s(how)
        for how in (
            "countdown", "eta", "args", "kwargs", "exc", "with exc raised", "max_retries", "options", "for ever",
            "for ever with exc", "exception group", "frozen exception",
        )
    },
    "retry: goes on": lambda: followed(retries.s("goes on"), ENDED, run=1),
    "retry: linked": retries.s("countdown").set(link=add.si(1)),
    "retry: in a chain": chain(retries.si("countdown"), project.untyped.s(7), add.si(1)),
    "retry: in a chord": chord([retries.si("countdown"), retries.si("exc")], project.untyped.s(7)),
    "retry: by itself": project.retries_by_itself.s("OSError", 2),
    "retry: by itself, too often": project.retries_by_itself.s("OSError", 9),
    "retry: by itself, not for this": project.retries_by_itself.s("FileNotFoundError", 1),
    # task outcomes
    **{f"replaced by a {how}": project.replaced.s(how) for how in ("task", "chain", "group", "chord", "failing task")},
    "replaced in a chain": chain(project.replaced.si("chain"), add.s(10)),
    "replaced in a chord": chord([project.replaced.si("task"), project.replaced.si("chain")], total.s()),
    "added to a chord": chord([project.grows.s(1, 0), project.grows.s(0, 1)], total.s()),
    "own state": project.reports.s(),
    **{
        f"fails: {how}": fails.s(how)
        for how in (
            "expected", "unexpected", "unpicklable", "with an object", "with a cause", "with a class made here",
            "exits", "exits quietly", "is interrupted", "rejected", "returns an object", "returns too deep a list",
            "exception group", "frozen exception",
        )
    },
    "fails: ignored": lambda: Noted(fails.delay("ignored")),
    "ignores its result": lambda: Noted(fails.delay("ignores its result")),
    "fails: requeued": lambda: Noted(fails.delay("requeued")),  # it is lost, because it was acked when it started
    **{f"fails late: {how}": project.fails_late.s(how) for how in ("expected", "exits", "rejected", "requeued")},
    "fails, comes again": lambda: succeeded(project.comes_again.delay("exits")),
    "hard limit, comes again": lambda: succeeded(project.comes_again.delay("times out")),
    "retried if lost": project.retried_if_lost.s(),
    "fails, not acked": project.fails_unacked.s("unexpected"),
    "unknown": app.signature("project.unknown"),
    # classes and names
    "class with __call__": project.counted.s(1),
    "class-based": project.greeting.s("you"),
    "hook fails": project.hook_fails.s(),
    "before_start fails": project.start_fails.s(),
    "shared": project.shared.s(1),
    "two names, first": app.signature("project.first", args=(1,)),
    "two names, second": app.signature("project.second", args=(2,)),
    "not lazy": project.eagerly_bound.s(1),
    "untyped": project.untyped.s(1, 2),
    "annotated": project.annotated.s(1),
    # canvases
    "chain": chain(add.s(1, 2), add.s(3), add.s(4)),
    "chain that fails": chain(add.s(1), fails.si("in a chain"), add.s(4), add.s(5)),
    "group": group(add.s(number) for number in range(5)),
    "group that fails": group(add.s(1), fails.s("in a group")),
    "group, empty": group(),
    "group, saved": saved,
    "group into a chain": chain(group(add.s(1), add.s(2)), total.s(), group(add.s(3), add.s(4))),
    "chord": chord([add.s(number) for number in range(5)], total.s()),
    "chord, empty": chord([], total.s()),
    "chord of chords": chord([chord([add.s(1), add.s(2)], total.s()), add.s(3)], total.s()),
    "chord with a group for a body": chord([add.s(1), add.s(2)], group(total.s(), project.untyped.s(1))),
    "chord in a task": project.makes_chord.s(1, 2, 3),
    "chord whose header fails": lambda: followed(
        chord([add.s(1), fails.s("no")], total.s().on_error(project.old_errback.s()))
    ),
    "chord whose header fails, called": chord([add.s(1), fails.s("no")], total.s().on_error(project.new_errback.s())),
    "chord whose body fails": lambda: followed(
        chord([add.s(1), add.s(2)], fails.si("body").on_error(project.old_errback.s()))
    ),
    "chunks": add.chunks([(number, number) for number in range(4)], 2),
    "starmap": add.starmap([(1, 2), (3, 4)]),
    "map": add.map([1, 2]),
    "link": add.s(1, 2).set(link=add.s(10)),
    "links": add.s(1, 2).set(link=[add.s(10), add.si(20), group(add.s(1), add.s(2))]),
    "link_error: called": fails.s("linked").set(link_error=project.new_errback.s()),
    "link_error: sent": lambda: followed(fails.s("linked").set(link_error=project.old_errback.s())),
    "link_error: bound": lambda: followed(
        fails.s("linked").set(link_error=project.bound_errback.s()), "bound errback"
    ),
    "link_error: all": lambda: followed(
        fails.s("linked").set(
            link_error=[project.new_errback.s(), project.old_errback.s(), app.signature("project.unknown")]
        )
    ),
    "waits for another": project.waits_for.s(1),
    "waits for another, allowed": project.waits_allowed.s(1),
    "waits for another, denied": project.waits_denied.s(1),
}  # fmt: skip
if hasattr(project, "ordered"):
    CHECKS["pydantic"] = project.ordered.s({"apples": 1})


def begin(check):
    return check.apply_async() if isinstance(check, Signature) else check()


def main():
    sent = {name: begin(check) for name, check in CHECKS.items() if name not in sys.argv[1:]}
    print(f"{time.monotonic() - BEGIN:6.2f} s  all sent", file=sys.stderr)
    answers = {}
    for name, result in sent.items():
        answers[name] = describe(result() if callable(result) else result)
        print(f"{time.monotonic() - BEGIN:6.2f} s  {name}", file=sys.stderr)
    json.dump(answers, sys.stdout, default=shown)


if __name__ == "__main__":
    main()
