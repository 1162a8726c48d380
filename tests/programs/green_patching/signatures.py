"""Prints the calls that the standard library accepts and its patched version does not. Argument: the pool."""

import importlib
import inspect
import sys
from contextlib import suppress

from greenworker.green import patching


def public_callables():
    for module_name in patching.PATCHED_MODULES:
        for name, value in vars(importlib.import_module(module_name)).copy().items():
            if name.startswith("_") or not callable(value):
                continue
            yield f"{module_name}.{name}", value
            if isinstance(value, type):
                for method_name, method in inspect.getmembers(value, callable):
                    if not method_name.startswith("_"):
                        yield f"{module_name}.{name}.{method_name}", method


def refused_parameters(standard, patched):
    for position, (name, parameter) in enumerate(standard.parameters.items(), 1):
        if name == "self" or name.startswith("_"):
            continue
        try:
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                patched.bind_partial(*[None] * position)
            if parameter.kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                patched.bind_partial(**{name: None})
        except TypeError:
            yield name


signatures = {}
for name, function in public_callables():
    signatures[name] = None
    with suppress(ValueError, AttributeError):  # some C functions have none
        signatures[name] = inspect.signature(function)

patching.patch(sys.argv[1])
from greenworker.integrations.registry import registry

registry.adapt_libraries(sys.argv[1])
patched = dict(public_callables())
for name, standard in signatures.items():
    if name not in patched:
        if name.count(".") == 1 or name.rpartition(".")[0] in patched:
            print(name)
    elif standard is not None:
        with suppress(ValueError, AttributeError):
            for parameter in refused_parameters(standard, inspect.signature(patched[name], follow_wrapped=False)):
                print(f"{name}({parameter})")
