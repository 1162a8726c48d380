"""``greenworker failed``: lists, shows, retries or deletes the failed tasks that workers have kept."""

from __future__ import annotations

import argparse
import contextlib
import heapq
import json
import sys
from collections.abc import Callable, Iterator, Sequence

from greenworker.app.app import App
from greenworker.app.masking import mask_arguments, parameters_of
from greenworker.app.remote.failed_tasks import FailedTask, RetryPlan, drop_failed, find_failed
from greenworker.app.remote.survey import queues_to_search
from greenworker.app.services import failed_store, revoke_store
from greenworker.app.task_keys import normal_label
from greenworker.cli.commands import dead
from greenworker.cli.output import confirm, confirm_delete, one_line, print_stderr
from greenworker.cli.project import client_app, use_project_zone
from greenworker.cli.terminal import Console
from greenworker.cli.values import empty_span_hint, key_label, past_time
from greenworker.errors import EXIT_OK
from greenworker.execution.revocations import STORE_TIMEOUT, Revocations
from greenworker.protocol.redaction import mask_error
from greenworker.settings.secrets import mask

COMMAND = "failed"
SUMMARY = "List, show, retry or delete failed tasks."
FILTERS = ("task", "reason", "error", "since", "match", "key")
MAX_NAMED = 3  # ids in the line for each reason to skip

DESCRIPTION = """\
Manage the tasks that have failed for good or timed out. Workers keep them on the broker for [task] keep_failed.

  list          show one line per task: time, attempts, arguments and error
  show ID...    show all details: arguments, headers and traceback, with secrets masked
  retry ID...   send tasks again, with the same id and arguments, and their retries reset
  drop ID...    delete tasks permanently, after confirmation

An ID can be abbreviated to a unique prefix. Instead of IDs, select tasks with the filters or --all. --limit selects the
latest. Without [worker] queues (-Q), this covers the queues that "greenworker queues" shows. A task is only deleted
after it has been sent, so interrupting the command loses nothing."""

EPILOG = """\
exit codes:
   0  success
   1  no task matched or could be retried, an ID was not found, or you declined
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker failed list -A shop.tasks --since 1h
  greenworker failed show 3f2a9c1e -A shop.tasks
  greenworker failed retry --task 'shop.*' --error KeyError -A shop.tasks
  greenworker failed retry --key customer=acme -A shop.tasks
  greenworker failed drop --match customer-17 --force -A shop.tasks
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--error", metavar="TYPE", help="select by the exception's class, such as KeyError")
    parser.add_argument(
        "--since",
        metavar="TIME",
        type=past_time,
        help="select failures of the last 30m, 2h, ..., or since 2031-01-31T14:00Z",
    )
    parser.add_argument("--match", metavar="TEXT", help="select by part of the arguments")
    parser.add_argument(
        "--key", metavar="NAME=VALUE", type=key_label, help="select by the key of a limit, such as customer=acme"
    )
    dead.add_flags(parser, reason="select by part of the error message", asking="retry, drop")


def run(namespace: argparse.Namespace) -> int:
    """Find the selected tasks and apply the action to them."""
    action, ids, limit = dead.read_action(COMMAND, namespace, FILTERS)
    app = client_app(COMMAND, namespace)
    queues = app.settings.worker.consumed_queues if failed_store(app.settings) is None else queues_to_search(app)
    with contextlib.ExitStack() as stack:
        found, total = _latest(app, queues, stack, lambda task: _matches(task, ids, namespace), limit)
        found = dead.resolve_ids(ids, found)
        if not found:
            chosen = ids or any(getattr(namespace, name) for name in FILTERS)
            hint = empty_span_hint(namespace.since)
            if namespace.key:
                hint += " A task has only the keys that its limits had when it failed; --match searches its arguments."
            print_stderr(f"No {'matching ' if chosen else ''}failed tasks from the queues {', '.join(queues)}.{hint}")
            return dead.EXIT_NOT_FOUND
        if action in dead.READ_ONLY_ACTIONS:
            stack.close()  # other readers wait for us, and a pager may take long
            code = _print(app, found, namespace, in_full=action == "show")
        else:
            code = _change(app, queues, stack, found, namespace, retry=action == "retry")
    if total > limit:
        print_stderr(f"Selected the latest {limit:,} of {total:,}; see --limit.")
    elif missing := [word for word in ids if not any(task.content.id.startswith(word) for task in found)]:
        print_stderr(f"No such failed task: {', '.join(missing)}")
        return dead.EXIT_NOT_FOUND
    return code


def _latest(
    app: App, queues: Sequence[str], stack: contextlib.ExitStack, wanted: Callable[[FailedTask], bool], limit: int
) -> tuple[list[FailedTask], int]:
    """Return the latest ``limit`` of the ``wanted`` tasks, oldest first, and how many there are in all."""
    latest: list[tuple[str, int, FailedTask]] = []
    total = 0
    for total, task in enumerate(filter(wanted, find_failed(app, queues, stack)), 1):
        (heapq.heappush if total <= limit else heapq.heappushpop)(latest, (task.at, total, task))
    return [task for _, _, task in sorted(latest)], total


def _matches(task: FailedTask, ids: Sequence[str], namespace: argparse.Namespace) -> bool:
    if not dead.matches(task.content, ids, namespace.task, namespace.reason):
        return False
    if namespace.error and namespace.error.rpartition(".")[2] != task.content.last_death.kind:
        return False
    if namespace.since and task.at < namespace.since.isoformat():  # both are in UTC
        return False
    if namespace.key and {namespace.key, normal_label(namespace.key)}.isdisjoint(task.details.keys):
        return False
    if not namespace.match or namespace.match in task.details.arguments:
        return True
    content = dead.content_of(task.letter.envelope)  # the text above may be abbreviated
    values = [content["args"], content["kwargs"]] if "args" in content else content["body"]
    return namespace.match in json.dumps(values, ensure_ascii=False, default=str)


def _print(app: App, found: Sequence[FailedTask], namespace: argparse.Namespace, *, in_full: bool) -> int:
    project = use_project_zone(COMMAND, namespace) if in_full or not namespace.json else None
    infos, more = [task.content for task in found], []
    for task in found:
        details = task.details
        parameters = parameters_of(project or app, details.task) if details.parameters is None else details.parameters
        fields = dead.shown_content(app, task, parameters, namespace) if in_full else {}
        if namespace.json or "args" not in fields:  # otherwise those are shown in full
            fields["arguments"] = mask_arguments(app, details.task, details.arguments, parameters)
        more.append({**fields, "traceback": mask_error(details.traceback)})
    if namespace.json:
        dead.print_json(infos, more)
    elif in_full:
        dead.show_details(Console(), infos, more)
    else:
        dead.show_list(Console(), infos, [fields["arguments"] for fields in more])
    return EXIT_OK


def _change(
    app: App,
    queues: Sequence[str],
    stack: contextlib.ExitStack,
    found: Sequence[FailedTask],
    namespace: argparse.Namespace,
    *,
    retry: bool,
) -> int:
    """Retry or delete the tasks, after asking if that is required."""
    revocations = Revocations(expires=app.settings.cluster.revoke_expires)
    if retry:
        revocations.load(revoke_store(app.settings).read(STORE_TIMEOUT))
    plan = RetryPlan(app, found, revocations.covers_any) if retry else None
    for reason, ids in plan.skipped.items() if plan else ():
        named = ", ".join(ids[:MAX_NAMED]) + (", ..." if ids[MAX_NAMED:] else "")
        print_stderr(one_line(f"Skipping {_tasks(len(ids))} ({named}): {reason}"))
    count = len(plan.tasks if plan else found)
    if not namespace.force and (not retry or (count > 1 and sys.stdin.isatty())):
        stack.close()  # other readers wait for us, and the answer may take long
        what = f"{_tasks(count)} on {mask(app.settings.broker.url)}"
        warning = f"Retry {what}. They may have done part of their work already, and will do it again"
        if not (confirm(warning, "Nothing was sent.") if retry else confirm_delete(what)):
            return dead.EXIT_NOT_FOUND
        shown = {(task.content.id, task.at) for task in found}
        found = [task for task in find_failed(app, queues, stack) if (task.content.id, task.at) in shown]
        plan = RetryPlan(app, found, revocations.covers_any) if retry else None
    return _count(plan.send(), "sent again") if plan else _count(drop_failed(found), "deleted")


def _count(chunks: Iterator[int], verb: str) -> int:
    count = 0
    try:
        for size in chunks:
            count += size
    finally:  # also if interrupted
        print(f"{_tasks(count)} {verb}")
    return EXIT_OK if count else dead.EXIT_NOT_FOUND


def _tasks(count: int) -> str:
    return "1 failed task" if count == 1 else f"{count:,} failed tasks"
