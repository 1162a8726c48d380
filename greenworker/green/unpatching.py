"""Records monkey-patches, and undoes them in the fork server, so that child processes are plain Python processes.

The alternative is a new, unpatched interpreter that imports the project again. That is not what prefork does: startup
code would run twice (a metrics server cannot bind its port again), what signal receivers and boot steps have set up
would be missing, and the files may have changed since. With 1,400 modules it also takes 2 s and 80 MB, against 0.2 s
and 8 MB for undoing.

Rules:

* A patch needs no registration. Whatever changes in a module, or in a class that it defines, inside ``recording`` is
  restored. Other state needs ``on_undo``, and hooks that cannot be removed must check ``is_undone``.
* What the project or an APM agent has put on top of a patch stays. So do patches that the project has asked for.
* gevent and eventlet themselves keep working, as in any unpatched process.

``leftovers`` converts the objects that were created while patched. This module is imported before patching.
"""

from __future__ import annotations

import functools
import gc
import importlib
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FunctionType, MemberDescriptorType, ModuleType, UnionType
from typing import Any, NamedTuple

MISSING: Any = object()
# Modules that mean the green version of whatever they refer to. The last two are eventlet's copies of other modules.
GREEN_MODULES = (
    "gevent.",
    "eventlet.",
    "greenworker.green.",
    "greenworker.integrations.",
    "__patched_module_",
    "__original_module_",
)
# What was built on these replacements works in native threads too. Thread-locals hold values that were set at startup.
KEPT_CLASSES = ("local", "_local", "RLock", "SimpleQueue")
LOCK_TYPES = ("lock", "RLock", "_RLock", "Lock", "LockType")
ALIASES = ("LockType", "SocketType", "_set_sentinel", "lock")  # for gevent, the same as Lock and socket

type Natives = dict[int, tuple[Any, Any]]  # the id of a green function or class -> it, and its native counterpart


class Patch(NamedTuple):
    """A changed attribute of a module or class. ``members`` are the names that ``green`` had, if it is a class."""

    owner: Any
    name: str
    native: Any
    green: Any
    members: frozenset[str]


class _State:
    patches: list[Patch] = []  # noqa: RUF012 - there is one process
    callbacks: list[Callable[[], object]] = []  # noqa: RUF012
    conversions: list[Callable[[], object]] = []  # noqa: RUF012
    repeats: dict[str, Callable[[], object]] = {}  # noqa: RUF012 - by their arguments
    natives: Natives = {}  # noqa: RUF012
    undone = False


@contextmanager
def recording(modules: Iterable[ModuleType]) -> Iterator[None]:
    """Record what the block changes in ``modules``, and in the classes that they define."""
    before = [(owner, _snapshot(owner)) for module in modules for owner in _namespaces(module)]
    yield
    for owner, old in before:
        new = _snapshot(owner)
        for name in {*old, *new}:
            native, green = old.get(name, MISSING), new.get(name, MISSING)
            if green is native or (native is MISSING and isinstance(green, ModuleType)):  # an imported submodule
                continue
            if isinstance(owner, ModuleType) and _is_plain_function(green) and _is_green(green.__module__):
                green = copy_function(green, owner.__name__, name)
                setattr(owner, name, green)
            members = frozenset(vars(green) if isinstance(green, type) else ())
            _State.patches.append(Patch(owner, name, native, green, members))


def patch_attribute(owner: Any, name: str, function: Callable[..., Any]) -> None:
    """Replace a function or method outside ``recording``, and record that."""
    _State.patches.append(Patch(owner, name, vars(owner).get(name, MISSING), function, frozenset()))
    setattr(owner, name, function)


def on_undo(callback: Callable[[], object]) -> None:
    """Have ``undo`` call ``callback``, once it has restored the modules."""
    _State.callbacks.append(callback)


def after_undo(callback: Callable[[], object]) -> None:
    """Have ``undo`` call ``callback`` last, when the project's own patches are back and ``native_of`` works."""
    _State.conversions.append(callback)


def repeat_after_undo(module: ModuleType, name: str) -> None:
    """Repeat the project's own calls of a function that patches. Its prefork children would be patched too."""
    function = getattr(module, name)

    @functools.wraps(function)
    def remembering(*args: Any, **kwargs: Any) -> Any:
        if not _State.undone:
            _State.repeats[repr((args, kwargs))] = functools.partial(function, *args, **kwargs)
        return function(*args, **kwargs)

    setattr(module, name, remembering)


def is_patched_by_project() -> bool:
    """Return whether the project has asked for the patches itself, so that child processes have them too."""
    return bool(_State.repeats)


def is_undone() -> bool:
    """Return whether this is a child process, or another descendant of the fork server."""
    return _State.undone


def undo() -> None:
    """Undo all patches. Call in the only thread of a forked process. Does nothing if there are none."""
    if _State.undone or not _State.patches:
        return
    _State.undone = True
    for owner, name, native, green, _ in reversed(_State.patches):
        if vars(owner).get(name, MISSING) is green:
            delattr(owner, name) if native is MISSING else setattr(owner, name, native)
    for callback in _State.callbacks:
        _attempt(callback)
    # First, because what was built on these patches must stay green: a native SSLContext cannot wrap a green socket.
    repeated = _repeat_patches()
    kept = set(map(id, repeated.values()))
    natives = _State.natives
    for patch in reversed(_State.patches):
        owner, name, native, green, _ = patch
        native = repeated.get((id(owner), name), native)
        is_kept = name in KEPT_CLASSES + ALIASES or id(green) in kept
        if isinstance(owner, ModuleType) and callable(native) and callable(green) and not is_kept:
            # gevent has one class for ``Lock`` and ``allocate_lock``. Since Python 3.13, the native Lock is one too.
            has_native_class = id(green) in natives and isinstance(natives[id(green)][1], type)
            if isinstance(native, type) or not has_native_class:
                natives[id(green)] = green, native
            _attempt(_redirect, patch._replace(native=native), natives)
    # Going through all modules would copy most of the memory that is shared with the worker.
    holders = [each for each in _holders(natives) if type(each) is dict]
    for module_name in {str(each.get("__module__") or each.get("__name__")) for each in holders}:
        module = sys.modules.get(module_name)
        if module is not None and issubclass(type(module), ModuleType) and not _is_green(module_name):
            _attempt(_rebind, module, natives)
    for callback in _State.conversions:
        _attempt(callback)


def _repeat_patches() -> dict[tuple[int, str], Any]:
    """Apply the project's own patches again. Return what they have installed, by the owner's id and the name."""
    before = [(patch, vars(patch.owner).get(patch.name, MISSING)) for patch in _State.patches]
    for repeat in _State.repeats.values():
        _attempt(repeat)
    repeated = {}
    for (owner, name, native, *_), old in before:
        new = vars(owner).get(name, MISSING)
        if new is not old and (id(owner), name) not in repeated:
            repeated[id(owner), name] = new
            if old is not native and callable(old):  # the project has put it on top, as truststore does
                setattr(owner, name, old)
    return repeated


def native_of(green: Any) -> Any:
    """Return what ``undo`` has put in the place of a class or function, or else the argument."""
    return _native(green, _State.natives)


def _attempt(step: Callable[..., object], *args: Any) -> None:
    try:
        step(*args)
    except Exception:  # it involves the project's classes or other libraries' private names. Most tasks work anyway
        importlib.import_module("logging").getLogger(__name__).exception(
            "Something that the project created at import stays green in child processes. If a task fails because of "
            "that, create it in worker_process_init instead"
        )


def referrers(*targets: object) -> list[Any]:
    """Return the objects that refer to a target, even frozen ones. This only reads memory, so it copies no pages."""
    gc.unfreeze()
    try:
        return gc.get_referrers(*targets)
    finally:
        gc.freeze()


def _is_green(module: object) -> bool:
    return f"{module}.".startswith(GREEN_MODULES)


def _is_plain_function(value: Any) -> bool:
    return type(value) is FunctionType and value.__closure__ is None


def _namespaces(module: ModuleType) -> list[Any]:
    """Return the module and its classes. This and its callers must not wake lazy modules, or evaluate proxies."""
    names = _members(module)
    classes = (each for each in names.values() if issubclass(type(each), type))
    return [module, *(each for each in classes if _members(each).get("__module__") == names.get("__name__"))]


def _members(owner: Any) -> dict[str, Any]:
    return dict((type if issubclass(type(owner), type) else ModuleType).__getattribute__(owner, "__dict__"))


def _snapshot(owner: Any) -> dict[str, Any]:
    """Return the members but for locks, which need no undoing. eventlet reports those that it finds here."""
    return {name: each for name, each in _members(owner).items() if type(each).__name__ not in LOCK_TYPES}


def copy_function(function: Any, module: str, name: str) -> Any:
    """Return a copy, so that ``from time import sleep`` can later be told from ``from gevent import sleep``."""
    copy = FunctionType(function.__code__, function.__globals__, name, function.__defaults__)
    copy.__kwdefaults__, copy.__module__, copy.__qualname__ = function.__kwdefaults__, module, name
    return copy


def _forward(*args: Any, _target: Any, **kwargs: Any) -> Any:
    return _target(*args, **kwargs)


def forward_calls(function: Any, target: Callable[..., Any]) -> None:
    """Make a function without a closure call ``target``. That also reaches defaults, wrappers and bound methods."""
    function.__code__, function.__defaults__, function.__kwdefaults__ = _forward.__code__, None, {"_target": target}


def _redirect(patch: Patch, natives: Natives) -> None:
    """Make what has been built on a green function or class use the native one."""
    owner, _, native, green, members = patch
    if _is_plain_function(green) and green.__module__ == owner.__name__:
        forward_calls(green, native)
    elif isinstance(green, type) and isinstance(native, type) and not issubclass(native, green):
        if issubclass(green, native):
            for name in vars(green).keys() - members:  # such as Sentry's wrapper of Thread.start
                with suppress(TypeError):  # a class in C
                    setattr(native, name, vars(green)[name])
        _rebase_subclasses(green, natives)


def _native(value: Any, natives: Natives) -> Any:
    for _ in range(2):  # it may have been patched twice
        value = natives.get(id(value), (value, value))[1]
    return value


def _rebase_subclasses(base: type, natives: Natives) -> None:
    subclasses: list[type] = type.__subclasses__(base)
    for cls in subclasses:
        if _is_green(cls.__module__) or id(cls) in natives:
            continue
        bases = tuple(_native(each, natives) for each in cls.__bases__)
        try:
            cls.__bases__ = bases
        except TypeError:  # the memory layouts differ, as those of sockets do
            if not issubclass(base, _native(base, natives)):
                natives[id(cls)] = cls, _copy_class(cls, bases)
                _rebase_subclasses(cls, natives)


def _copy_class(cls: type, bases: tuple[type, ...]) -> type:
    members = {name: each for name, each in vars(cls).items() if type(each) is not MemberDescriptorType}
    members = {name: each for name, each in members.items() if name not in ("__dict__", "__weakref__")}
    copy = type(cls)(cls.__name__, bases, {**members, "__qualname__": cls.__qualname__})
    for member in members.values():
        for cell in getattr(member, "__closure__", None) or ():
            with suppress(ValueError):  # it is empty
                if cell.cell_contents is cls:  # for super()
                    cell.cell_contents = copy
    return copy


def _holders(natives: Natives) -> list[Any]:
    """Return what refers to green objects. Add the tuples, unions and ``super`` objects of them to ``natives``."""
    holders: list[Any] = []
    targets = [green for green, _ in natives.values()]
    for _ in range(3):  # a class is in a tuple, which is in a union, which is in a dictionary
        found = referrers(*targets) if targets else []
        holders += found
        targets = [each for each in found if type(each) in (tuple, UnionType, super) and id(each) not in natives]
        for each in targets:
            if type(each) is tuple:
                natives[id(each)] = each, tuple(_native(item, natives) for item in each)
                continue
            if type(each) is super:
                with suppress(TypeError):  # it is bound to an instance of the green class
                    arguments = operator.attrgetter("__thisclass__", "__self__")(each)
                    natives[id(each)] = each, super(*(_native(item, natives) for item in arguments))
                continue
            with suppress(TypeError):  # until Python 3.13, the native ``threading.Lock`` is not a class
                natives[id(each)] = each, functools.reduce(operator.or_, _native(each.__args__, natives))
    return holders


def _rebind(module: ModuleType, natives: Natives) -> None:
    """Replace what ``module`` has imported by name, as in ``from socket import socket``."""
    for owner in _namespaces(module):
        for name, value in _members(owner).items():
            if id(value) in natives:
                kind = type if issubclass(type(owner), type) else ModuleType
                kind.__setattr__(owner, name, _native(value, natives))
