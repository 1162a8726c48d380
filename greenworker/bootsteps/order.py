"""Loads and validates user-defined boot steps, and sorts them in among the built-in ones.

Dependencies determine the order; a step's position in a list only breaks ties. All problems are reported together, with
each step's source file, before any step is instantiated.
"""

from __future__ import annotations

import heapq
import importlib
import inspect
from collections.abc import Collection, Iterable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any

from greenworker.base.records import record
from greenworker.bootsteps.steps import ConsumerStep, Step
from greenworker.errors import SettingsError

type StepClass = type[Step[Any]]
_Position = tuple[float, ...]  # sort key among steps whose dependencies have all started

_BEFORE = -0.5  # between a step and its predecessor
_END = 1e9  # after all positioned steps, and before those marked ``last``

# Celery's names for its worker steps, where they differ from ours by more than underscores and case.
_CELERY_ALIASES = {"workercomponent": "autoscale"}


class StepOrderError(SettingsError, ValueError):
    """The steps of a blueprint cannot be ordered."""


@record
class Placement:
    """A step and its position: ``before`` or ``after`` the named step, or else at the end."""

    step: StepClass
    before: str | None = None
    after: str | None = None

    def __post_init__(self) -> None:
        if self.before and self.after:
            raise ValueError(
                f"step {self.step.name!r} is placed before {self.before!r} and after {self.after!r}: set only one"
            )


def placed(steps: Sequence[StepClass], extra: Iterable[Placement]) -> tuple[StepClass, ...]:
    """Return ``steps`` with ``extra`` inserted. Raise ValueError if a placement names an unknown step."""
    order = list(steps)
    for placement in extra:
        anchor = placement.before or placement.after
        names = [step.name for step in order]
        if anchor is None:
            order.append(placement.step)
        elif anchor not in names:
            raise ValueError(
                f"step {placement.step.name!r} refers to unknown step {anchor!r}; the steps are: {', '.join(names)}"
            )
        elif placement.before:
            order.insert(names.index(anchor), placement.step)
        else:
            order.insert(names.index(anchor) + 1, placement.step)
    return tuple(order)


def load_user_steps(section: str, steps: Iterable[StepClass | str]) -> list[StepClass]:
    """Load the user-defined steps for the blueprint ``section``, plus any steps they require by class.

    Raise SettingsError listing every step that cannot be loaded or belongs in the other blueprint.
    """
    problems: list[str] = []
    found: list[StepClass] = []
    pending = list(steps)
    while pending:
        try:
            step = _as_class(section, pending.pop(0))
        except SettingsError as exc:
            problems += exc.problems
            continue
        if step in found:
            continue
        found.append(step)
        needs_connection = issubclass(step, ConsumerStep) and step.takes_messages()
        if needs_connection and section != "consumer":
            problems.append(
                f"[{section}] steps: {describe_step(step)} defines get_consumers, but this blueprint has "
                "no connection: list it in [consumer] steps"
            )
        pending += [each for each in step.requires if _is_user_class(each)]
    if problems:
        raise SettingsError(problems)
    return found


def _as_class(section: str, step: StepClass | str) -> StepClass:
    if isinstance(step, str):
        return load_class(f"[{section}] steps", step, Step)
    return step


def _is_user_class(required: Any) -> bool:
    """Return True if the requirement is a class to load, as in Celery, rather than the name of an existing step."""
    if isinstance(required, type):
        return issubclass(required, Step)
    return ":" in required and not required.startswith("celery.")


def load_class[Base](setting: str, name: str, base: type[Base]) -> type[Base]:
    """Import the class ``name``, a subclass of ``base``. Raise a SettingsError that names ``setting`` on failure."""
    module, _, attribute = name.partition(":")
    try:
        found: Any = getattr(importlib.import_module(module), attribute)
        if not (isinstance(found, type) and issubclass(found, base)):
            raise TypeError(f"got {found!r}")
    except Exception as exc:  # a user's module may raise anything when imported
        expected = f"expected module:Class of a {_public_name(base)}"
        raise SettingsError([f"{setting}: {name}: {expected}: {type(exc).__name__}: {exc}"]) from exc
    return found


def _public_name(cls: type) -> str:
    if cls is Step:
        return "greenworker.bootsteps.Step"  # the name by which users import it
    return f"{cls.__module__}.{cls.__qualname__}"


def order_steps(blueprint: str, builtin: Sequence[StepClass], users: Sequence[StepClass]) -> tuple[StepClass, ...]:
    """Return all steps in start order. The relative order of ``builtin`` is preserved.

    Raise SettingsError for unknown names, duplicate names and dependency cycles.
    """
    steps = [*builtin, *(step for step in users if step not in builtin)]
    problems = list(_duplicate_names(blueprint, steps))
    predecessors = {later: {earlier} for earlier, later in pairwise(builtin)}  # the steps that must start before each
    for step in steps:
        problems += _add_constraints(step, steps, predecessors, blueprint)
    if problems:
        raise StepOrderError(problems)
    sorter = TopologicalSorter(predecessors)
    try:
        sorter.prepare()
    except CycleError as exc:
        raise StepOrderError([_cycle_message(blueprint, exc.args[1], builtin)]) from None

    # The sorter only says which steps may come next. Of those, take the one that wants to be earliest.
    positions = _positions(builtin, steps)
    order: list[StepClass] = []
    ready: list[tuple[_Position, int, StepClass]] = []
    while sorter.is_active():
        for step in sorter.get_ready():
            heapq.heappush(ready, (positions[step], steps.index(step), step))
        _, _, earliest = heapq.heappop(ready)
        order.append(earliest)
        sorter.done(earliest)
    return tuple(order)


def _add_constraints(
    step: StepClass, steps: Sequence[StepClass], predecessors: dict[StepClass, set[StepClass]], blueprint: str
) -> Iterator[str]:
    """Add the ordering constraints of ``step`` to ``predecessors``, and yield any problems with them."""
    earlier = (*_references(step.requires), *_references(step.after))
    later = _references(step.before)
    required = predecessors.setdefault(step, set())
    for reference in (*earlier, *later):
        found = _find(reference, steps)
        if found is None:
            names = ", ".join(each.name for each in steps if each is not step)
            yield (
                f"{blueprint} blueprint: {describe_step(step)} refers to unknown step {_name_of(reference)!r} in its "
                f"requires, before or after. The steps are: {names}"
            )
        elif reference in later:
            predecessors.setdefault(found, set()).add(step)
        else:
            required.add(found)
    if step.before and step.after:
        yield f"{blueprint} blueprint: {describe_step(step)} has both before and after: set only one"


def _positions(builtin: Sequence[StepClass], steps: Sequence[StepClass]) -> dict[StepClass, _Position]:
    """Return each step's preferred position: integers for built-in steps, with user steps in between."""
    positions: dict[StepClass, _Position] = {}
    for number, step in enumerate(builtin):
        if step.last:
            positions[step] = (_END + number,)
        else:
            positions[step] = (float(number),)
    for step in steps:
        _add_position(step, steps, positions)
    return positions


def _add_position(step: StepClass, steps: Sequence[StepClass], positions: dict[StepClass, _Position]) -> None:
    """Put a user's step beside the one that it names, its anchor. Without one, it goes to the end."""
    if step in positions:
        return
    number = float(steps.index(step))  # breaks the tie between steps with the same anchor
    positions[step] = (_END - 1, number)  # set at once, which ends the recursion if two steps name each other
    name = step.before or step.after or step.near
    if name is None:
        return
    anchor = _find(name, steps)
    if anchor is None:
        return
    _add_position(anchor, steps, positions)
    *outer, own = positions[anchor]
    if step.after:
        positions[step] = (*outer, own, number)  # a tuple sorts right after one with which it begins
    else:
        positions[step] = (*outer, own + _BEFORE, number)


def _references(references: str | type | Collection[Any] | None) -> Collection[Any]:
    """Return the steps that an attribute refers to, whether it holds one or several."""
    if references is None:
        return ()
    if isinstance(references, (str, type)):
        return (references,)
    return references


def _find(reference: Any, steps: Sequence[StepClass]) -> StepClass | None:
    """Resolve ``reference``: a class, a step name, "module:Class", or the name of one of Celery's built-in steps."""
    if isinstance(reference, type) and reference in steps:
        return reference
    name = _name_of(reference)
    for step in steps:
        class_name = _name_of(step)
        if name in {step.name, class_name, class_name.replace(":", ".")}:
            return step
    if name.startswith("celery.worker."):
        return _find_counterpart(name, steps)
    return None


def _find_counterpart(celery_name: str, steps: Sequence[StepClass]) -> StepClass | None:
    """Return our step for one of Celery's, such as ``pool`` for ``celery.worker.components:Pool``."""
    _, _, class_name = celery_name.replace(":", ".").rpartition(".")
    wanted = class_name.lower()
    wanted = _CELERY_ALIASES.get(wanted, wanted)
    for step in steps:
        if step.name.replace("_", "") == wanted:
            return step
    return None


def _name_of(reference: Any) -> str:
    """Return ``module:Class`` for a class. (Celery's steps also have their module in ``__qualname__``.)"""
    if not isinstance(reference, type):
        return str(reference)
    module = reference.__module__
    name = reference.__qualname__.removeprefix(f"{module}.")
    return f"{module}:{name}"


def describe_step(step: type) -> str:
    """Describe a step for error messages: its class and source location."""
    try:
        location = f" ({inspect.getsourcefile(step)}:{inspect.getsourcelines(step)[1]})"
    except (OSError, TypeError):  # the class has no source file
        location = ""
    return f"step {_name_of(step)}{location}"


def _duplicate_names(blueprint: str, steps: Sequence[StepClass]) -> Iterator[str]:
    first: dict[str, StepClass] = {}
    for step in steps:
        if first.setdefault(step.name, step) is not step:
            yield (
                f"{blueprint} blueprint: two steps are named {step.name!r}, {describe_step(first[step.name])} and "
                f"{describe_step(step)}: names must be unique, so rename one of them"
            )


def _cycle_message(blueprint: str, cycle: Sequence[StepClass], builtin: Sequence[StepClass]) -> str:
    """Format a dependency cycle. Each step in ``cycle`` must start before the next, and the last is the first."""
    user_defined = "; ".join(dict.fromkeys(describe_step(step) for step in cycle if step not in builtin))
    return (
        f"{blueprint} blueprint: circular dependency between steps: "
        f"{' before '.join(step.name for step in cycle)}. Change requires, before or after of {user_defined}"
    )
