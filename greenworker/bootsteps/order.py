"""The steps that users add to a blueprint: found, checked, and put in order among the worker's own.

The order follows from what each step requires, and where it stands in a list decides only what that leaves open. All
that is wrong is told at once, with the file of each step, before any step is made.
"""

from __future__ import annotations

import heapq
import importlib
import inspect
from collections.abc import Collection, Iterable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, TypeVar

from greenworker.base.records import record
from greenworker.bootsteps.steps import ConsumerStep, Step
from greenworker.errors import SettingsError

StepClass = type[Step[Any]]
Base = TypeVar("Base")
Place = tuple[float, ...]  # steps that are free to start at the same time start in the order of these

_BEFORE = -0.5  # between a step and the one before it
_END = 1e9  # after all steps that have a place, and before those that are last

# Celery's names for the steps of its worker, where they differ from ours by more than "_" and capital letters.
_CELERYS = {"workercomponent": "autoscale"}


class StepOrderError(SettingsError, ValueError):
    """The steps of a blueprint cannot be put in order."""


@record
class Placement:
    """A step and its position: ``before`` or ``after`` the step of that name, or at the end."""

    step: StepClass
    before: str | None = None
    after: str | None = None

    def __post_init__(self) -> None:
        if self.before and self.after:
            raise ValueError(
                f"step {self.step.name!r} is placed before {self.before!r} and after {self.after!r}: give one of them"
            )


def placed(steps: Sequence[StepClass], extra: Iterable[Placement]) -> tuple[StepClass, ...]:
    """``steps`` with those of ``extra`` inserted. Raises ValueError if a placement names a step that does not exist."""
    order = list(steps)
    for placement in extra:
        anchor = placement.before or placement.after
        names = [step.name for step in order]
        if anchor is None:
            order.append(placement.step)
        elif anchor in names:
            order.insert(names.index(anchor) + (0 if placement.before else 1), placement.step)
        else:
            raise ValueError(
                f"step {placement.step.name!r} should stand beside {anchor!r}, but the steps are: {', '.join(names)}"
            )
    return tuple(order)


def user_steps(section: str, steps: Iterable[StepClass | str]) -> list[StepClass]:
    """The steps that users have named for a blueprint, ``section``, and those that these require by class.

    Raises SettingsError with all that cannot be loaded, or belongs into the other blueprint.
    """
    problems: list[str] = []
    found: list[StepClass] = []
    waiting = list(steps)
    while waiting:
        named = waiting.pop(0)
        try:
            step: StepClass = load_class(f"[{section}] steps", named, Step) if isinstance(named, str) else named
        except SettingsError as exc:
            problems += exc.problems
            continue
        if step in found:
            continue
        found.append(step)
        if section != "consumer" and issubclass(step, ConsumerStep) and step.takes_messages():
            problems.append(
                f"[{section}] steps: {described(step)} takes messages (get_consumers), but has no connection here: "
                "name it in [consumer] steps"
            )
        waiting += [each for each in step.requires if _is_users(each)]
    if problems:
        raise SettingsError(problems)
    return found


def _is_users(required: Any) -> bool:
    """Whether it names a class to load, as in Celery, and not a step that is there."""
    if isinstance(required, type):
        return issubclass(required, Step)
    return ":" in required and not required.startswith("celery.")


def load_class(setting: str, name: str, base: type[Base]) -> type[Base]:
    """The class of that name, derived from ``base``. Raises SettingsError, which names the ``setting``."""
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
    module = "greenworker.bootsteps" if cls is Step else cls.__module__
    return f"{module}.{cls.__qualname__}"


def in_order(blueprint: str, own: Sequence[StepClass], users: Sequence[StepClass]) -> tuple[StepClass, ...]:
    """All steps, in the order in which they start. That of ``own`` stays as it is.

    Raises SettingsError for names that no step has or that two have, and for steps that wait for one another.
    """
    steps = [*own, *(step for step in users if step not in own)]
    problems = list(_doubles(blueprint, steps))
    follows = dict(zip(own[1:], ({step} for step in own), strict=False))  # the steps that must start before each
    for step in steps:
        problems += _enter(step, steps, follows, blueprint)
    if problems:
        raise StepOrderError(problems)
    sorter = TopologicalSorter(follows)
    try:
        sorter.prepare()
    except CycleError as exc:
        raise StepOrderError([_circle(blueprint, exc.args[1], own)]) from None
    places = _places(own, steps)
    order: list[StepClass] = []
    ready: list[tuple[Place, int, StepClass]] = []
    while sorter.is_active():
        for step in sorter.get_ready():
            heapq.heappush(ready, (places[step], steps.index(step), step))
        order.append(heapq.heappop(ready)[2])
        sorter.done(order[-1])
    return tuple(order)


def _enter(
    step: StepClass, steps: Sequence[StepClass], follows: dict[StepClass, set[StepClass]], blueprint: str
) -> Iterator[str]:
    """Enter into ``follows`` what ``step`` says of its place. Yields what is wrong with that."""
    earlier, later = (*_named(step.requires), *_named(step.after)), _named(step.before)
    own = follows.setdefault(step, set())
    for reference in (*earlier, *later):
        found = _find(reference, steps)
        if found is None:
            names = ", ".join(each.name for each in steps if each is not step)
            yield (
                f"{blueprint} blueprint: {described(step)} names {_name_of(reference)!r} in its requires, "
                f"before or after, and there is no such step. The steps are: {names}"
            )
        elif reference in later:
            follows.setdefault(found, set()).add(step)
        else:
            own.add(found)
    if step.before and step.after:
        yield f"{blueprint} blueprint: {described(step)} has a before and an after: give one of them"


def _places(own: Sequence[StepClass], steps: Sequence[StepClass]) -> dict[StepClass, Place]:
    """Where each step would start if nothing kept it: own steps at whole numbers, the users' beside them."""
    places: dict[StepClass, Place] = {
        step: (_END + number,) if step.last else (float(number),) for number, step in enumerate(own)
    }

    def place(step: StepClass) -> Place:
        if step not in places:
            number = float(steps.index(step))
            places[step] = (_END - 1, number)  # for the case that it stands beside one that stands beside it
            name = step.before or step.after or step.near
            beside = None if name is None else _find(name, steps)
            if beside is not None:
                at = place(beside)
                places[step] = (*at, number) if step.after else (*at[:-1], at[-1] + _BEFORE, number)
        return places[step]

    for step in steps:
        place(step)
    return places


def _named(references: Any) -> Collection[Any]:
    """The steps that one attribute names: a single one or several."""
    if references is None:
        return ()
    return (references,) if isinstance(references, (str, type)) else references


def _find(reference: Any, steps: Sequence[StepClass]) -> StepClass | None:
    """The step that ``reference`` means: a class, a step's name, "module:Class", or Celery's name of its own step."""
    if isinstance(reference, type) and reference in steps:
        return reference
    name = _name_of(reference)
    for step in steps:
        if name in {step.name, _name_of(step), _name_of(step).replace(":", ".")}:
            return step
    if name.startswith("celery.worker."):
        squashed = name.replace(":", ".").rpartition(".")[2].lower()
        squashed = _CELERYS.get(squashed, squashed)
        return next((step for step in steps if step.name.replace("_", "") == squashed), None)
    return None


def _name_of(reference: Any) -> str:
    """``module:Class`` of a class. (Celery's steps have their module in ``__qualname__``, too.)"""
    if not isinstance(reference, type):
        return str(reference)
    return f"{reference.__module__}:{reference.__qualname__.removeprefix(f'{reference.__module__}.')}"


def described(step: type) -> str:
    """A step for people: its class, and the file that has it."""
    try:
        place = f" ({inspect.getsourcefile(step)}:{inspect.getsourcelines(step)[1]})"
    except (OSError, TypeError):  # it was made by code that is in no file
        place = ""
    return f"step {_name_of(step)}{place}"


def _doubles(blueprint: str, steps: Sequence[StepClass]) -> Iterator[str]:
    first: dict[str, StepClass] = {}
    for step in steps:
        if first.setdefault(step.name, step) is not step:
            yield (
                f"{blueprint} blueprint: two steps are named {step.name!r}, {described(first[step.name])} and "
                f"{described(step)}: a name finds one step, so give one of them another name"
            )


def _circle(blueprint: str, circle: Sequence[StepClass], own: Sequence[StepClass]) -> str:
    """``circle``: steps that each must start before the next, the first one again at the end."""
    theirs = "; ".join(dict.fromkeys(described(step) for step in circle if step not in own))
    return (
        f"{blueprint} blueprint: steps wait for one another, so none of them can start: "
        f"{' before '.join(step.name for step in circle)}. Change requires, before or after of {theirs}"
    )
