"""Decides whether the changes that the comparison has found in one place are suspicious.

Most are harmless: counters, timestamps and the entries of caches. The values and the place's writers tell them apart.
Throughout this module, ``changes`` are those of one place in one run, in order. There are several if the place had one
value at a wait, and another one later. A change is *of a whole container* if a sequence has lost or replaced elements,
or if a dictionary or a set has lost all its keys.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable

from greenworker.base.units import DAY
from greenworker.watch.shared_state.bookkeeping import Scope, is_bookkeeping
from greenworker.watch.shared_state.changes import Change, ObjectId, Route
from greenworker.watch.shared_state.contents import ATTRIBUTES
from greenworker.watch.shared_state.hazards import CHANGED, NO_LINE, Hazard, locate
from greenworker.watch.shared_state.history import HIDDEN_KEY, TaskHistory
from greenworker.watch.shared_state.objects import MISSING, TASK_CLASS, class_name, is_same
from greenworker.watch.shared_state.writers import ASSIGNMENT, BORROW, Writer

FLOAT_AND_TIME_TYPES = (float, datetime.datetime, datetime.timedelta)


def judge(history: TaskHistory, changes: list[Change]) -> Hazard | None:
    """Return the hazard for one run's changes of one place, or None if they look harmless."""
    place = changes[0].route
    if _is_harmless_whoever_writes(changes) or _is_accepted(history, place):
        return None
    writers = _nearest_writers(place, history.project_writers)
    if not writers and _is_scratch_data(history, place):
        return None
    if _is_harmless(history, changes, writers):
        return None
    line = locate(writers[0].code, writers[0].line) if writers else NO_LINE
    return Hazard.at(line, history.task, CHANGED, history.expression(place))


def _is_harmless_whoever_writes(changes: list[Change]) -> bool:
    """Return whether the place and its values are enough to rule out harm, so that no source has to be parsed."""
    first = changes[0]
    place = first.route
    has_changed_once = len(changes) == 1
    is_attribute_of_task = place.form == ATTRIBUTES and TASK_CLASS in place.owner_classes
    if is_attribute_of_task:
        # Assigning, as in ``self.rows = []``, is harmless: the worker gives each run its own attributes on a task
        # (execution/isolation/repairs/task_attributes). ``self.rows.clear()`` changes the container itself, which may
        # be shared.
        return not first.is_of_whole_container
    if is_bookkeeping(Scope.PLACE, place.owner_names(), place.key):
        return True
    if _is_handler_list(place) and first.is_of_whole_container:
        # A run may add a logging handler and remove it again. The worker gives that handler only the run's own
        # records (execution/isolation/repairs/run_output). Adding to a list is not a change, so only the removal shows
        # here.
        has_removed_last_handler = first.new == first.old[:-1]
        return has_changed_once and has_removed_last_handler
    is_timestamp = type(first.new) is int and time.time() - DAY < first.new < time.time() + DAY
    # A float that changes twice is more likely a setting, such as a timeout, that the run sets and restores.
    is_measurement = type(first.new) in FLOAT_AND_TIME_TYPES and has_changed_once
    return is_timestamp or is_measurement


def _is_handler_list(place: Route) -> bool:
    return place.key == "handlers" and "logging.Logger" in place.owner_classes


def _is_accepted(history: TaskHistory, place: Route) -> bool:
    """Return whether the user has accepted a statement that changes the place, or an object on the way to it."""
    for step in place.steps():
        for writer in history.project_writers(step):
            if writer.is_accepted:
                return True
    return False


def _nearest_writers(place: Route, find_writers: Callable[[Route], list[Writer]]) -> list[Writer]:
    """Return the writers of a place. For an item without any, such as ``cache[42]``, return those of its container."""
    writers = find_writers(place)
    is_item = place.form != ATTRIBUTES
    if writers or not is_item or place.parent is None:
        return writers
    return _nearest_writers(place.parent, find_writers)


def _is_scratch_data(history: TaskHistory, place: Route) -> bool:
    """Return whether a place is part of a library's working data, such as the stack of a Markdown parser."""
    for step in place.steps():
        if is_bookkeeping(Scope.SCRATCH, step.owner_names(), step.key):
            # If the project reads the attribute itself, as with ``parser.toc``, it could get another run's result.
            name = str(place.key).lower()
            names = {name, name.removeprefix("_")}  # The project may read ``_trace_map`` through a property.
            is_used_by_project = step is place and not names.isdisjoint(history.lowercase_project_names)
            return not is_used_by_project
    return False


def _is_harmless(history: TaskHistory, changes: list[Change], writers: list[Writer]) -> bool:
    """Judge the changes by their kind, and by ``writers``, the project's statements that may have made them."""
    first = changes[0]
    last = changes[-1]
    place = first.route
    if _is_output_of_run(history, first):
        return not writers  # A direct assignment, such as ``sys.stdout = file``, still affects all runs.

    if first.is_of_whole_container:
        return _is_cache_or_pool(last, writers)

    existed_before = first.old is not MISSING
    exists_now = last.new is not MISSING
    if existed_before != exists_now:
        # An entry has come or gone. If its key does not appear in the code, it is taken to be the entry of a cache.
        return history.expression(place).endswith(HIDDEN_KEY)  # Such a key is shown as in "shop.cache[...]".

    was_assigned_equal_values = all(is_same(change.old, change.new) for change in changes)
    if was_assigned_equal_values:
        return _is_always_same_value(history, place, writers)

    if type(last.new) is int or type(last.new) in FLOAT_AND_TIME_TYPES:
        return _is_counter(history, place, writers)

    # Any other value is suspicious, unless it is known to be bookkeeping that holds nothing from the arguments.
    return bool(writers) and all(writer.is_bookkeeping and not writer.depends_on_arguments for writer in writers)


def _is_output_of_run(history: TaskHistory, change: Change) -> bool:
    """Return whether a run captures its output in a way that the worker keeps apart for each run.

    There are two such ways: redirecting stdout or stderr, and adding a log handler that the run removes again.
    ``execution/isolation/repairs/run_output`` makes both apply only to the run itself.
    """
    place = change.route
    if place.key in ("stdout", "stderr"):
        return f"redirect_{place.key}" in history.names_in_code  # contextlib's redirect_stdout or redirect_stderr
    # In newer Pythons, ``removeHandler`` replaces the logger's list with a copy. That explains a new list, unless the
    # project uses ``logger.handlers`` or ``basicConfig`` itself.
    was_replaced = type(change.old) is ObjectId  # After a change within the list, ``old`` would be its elements.
    is_new_handler_list = _is_handler_list(place) and was_replaced
    return is_new_handler_list and history.lowercase_project_names.isdisjoint(["handlers", "basicconfig"])


def _is_cache_or_pool(change: Change, writers: list[Writer]) -> bool:
    """Return whether a container has lost its contents for a harmless reason."""
    operations = {writer.operation for writer in writers}
    has_lost_all_keys = change.new is MISSING
    if has_lost_all_keys:
        # The entries of a cache expire. But a dictionary that the project always clears holds the data of one run.
        return "clear" not in operations
    return BORROW in operations  # A list may lose elements if it is a pool: ``client = clients.pop()``.


def _is_always_same_value(history: TaskHistory, place: Route, writers: list[Writer]) -> bool:
    """Return whether a place that was assigned an equal value would get that value in every run.

    ``client.key = customer.key`` would not. It only looks constant while all runs are for one customer.
    """
    if writers:
        return not any(writer.depends_on_arguments for writer in writers)
    # A library has assigned it. We trust it with its own globals, but not with an object of the project.
    return place.root_name() not in history.project_modules


def _is_counter(history: TaskHistory, place: Route, project_writers: list[Writer]) -> bool:
    """Return whether a number is a counter or a time, as opposed to a run's data, such as a customer's id."""
    writers = project_writers or _nearest_writers(place, history.all_writers)
    assignments = [writer for writer in writers if writer.operation == ASSIGNMENT]
    is_class_attribute = place.form == ATTRIBUTES and class_name(type) in place.owner_classes
    if is_class_attribute:
        # ``self.number = ...`` sets an attribute of the instance, so it cannot have changed that of the class.
        assignments = [writer for writer in assignments if not writer.is_on_self]
    if not assignments:
        # No statement shows how the number is computed, so only the class of its owner can tell.
        return "collections.Counter" in place.owner_classes
    return all(writer.is_bookkeeping for writer in assignments)
