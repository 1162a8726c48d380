"""Finds greenworker's code in the modules and classes of other packages. It does not look at instances."""

import functools
import inspect
import os
import pkgutil
import sys
import types

import greenworker
from greenworker.base.catalog import guard

PACKAGE = os.path.dirname(greenworker.__file__) + os.sep
NOT_LIBRARIES = {"greenworker", "tests", "proj", "census", "__main__", "__mp_main__"}


def compare_with_catalog():
    """Return the patches that no row has, and for each patch of a row whether it is in place."""
    in_place = {}
    known_ids = set()
    for row in guard.ROWS.values():
        for owner, attributes in row.patches.items():
            for each in attributes.split():
                attribute, _, since = each.partition(">=")
                if not guard.is_expected(owner, since):
                    continue
                if owner.partition(":")[0] in sys.modules and not guard.first_missing({owner: attribute}):
                    value = inspect.getattr_static(pkgutil.resolve_name(owner), attribute)
                    in_place[guard.full_name(owner, attribute)] = is_ours(value)
                    known_ids.update(id(layer) for layer in layers(value))
    # By id, because modules import these from each other under any name.
    found = {id(value): name for name, value in foreign_attributes() if is_ours(value)}
    unknown = sorted(name for key, name in found.items() if key not in known_ids)
    return {"count": len(found), "unknown": unknown, "in_place": in_place}


def layers(value):
    """Yield a function and those that it wraps. A module may have imported it between two patches."""
    yield value
    if type(value) is types.FunctionType and hasattr(value, "__wrapped__"):
        yield from layers(value.__wrapped__)


def foreign_attributes():
    for prefix, members in namespaces():
        for name, value in members.items():
            yield prefix + name, value


def namespaces():
    for module_name, module in sys.modules.copy().items():
        if module_name.partition(".")[0] in NOT_LIBRARIES or not issubclass(type(module), types.ModuleType):
            continue
        members = dict(object.__getattribute__(module, "__dict__"))  # a lazy module would load
        yield f"{module_name}:", members
        for name, value in members.items():
            if issubclass(type(value), type) and not is_ours(value):
                yield f"{module_name}:{name}.", dict(vars(value))


def is_ours(value):
    kind = type(value)  # isinstance would evaluate proxies
    if kind is types.FunctionType:
        is_undone = value.__code__.co_name == "_forward"  # in a child, a green function that calls the native one
        has_our_code = value.__code__.co_filename.startswith(PACKAGE) and not is_undone
        return has_our_code or is_ours(vars(value).get("__wrapped__"))
    if kind in (types.MethodType, classmethod, staticmethod):
        return is_ours(value.__func__)
    if kind in (functools.partial, functools.partialmethod, functools.cached_property):
        return is_ours(value.func)
    if kind is property:
        return is_ours(value.fget) or is_ours(value.fset)
    if kind is types.SimpleNamespace:
        return any(is_ours(each) for each in vars(value).values())
    if issubclass(kind, type):
        kind = value
    return str(kind.__module__).startswith("greenworker.")
