"""Lists greenworker's public interface, one subject per line: ``SUBJECT: ITEM ITEM ...``.

``python -m tests.support.repository.public_api`` adds new entries to the snapshot and never removes any. Run it for
each release.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import inspect
import pkgutil
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import greenworker
from greenworker import errors
from greenworker.app.options import SendOptions, TaskOptions
from greenworker.cli.main import COMMANDS, configure
from greenworker.settings import Settings, table

SNAPSHOT = Path(__file__).with_suffix(".txt")
ROOT = Path(greenworker.__file__).parents[1]
MODULES = ("", ".signals", ".schedules", ".errors", ".testing", ".bootsteps")
NOT_SHOWN_AS_IMPORTS = (
    "greenworker.consumer.backlog.Backlog",
    "greenworker.django.Backend",
    "greenworker.tracing.sentry.GreenworkerIntegration",
)

Entry = tuple[str, str]  # a subject, and one of its items


def entries() -> set[Entry]:
    """Return the current interface."""
    return {*_python(), *_app(), *_fixtures(), *_commands(), *_settings(), *_exit_codes(), *_routes(), *_metrics()}


def read_snapshot() -> set[Entry]:
    """Return the interface of all releases so far."""
    lines = (line.partition(": ") for line in SNAPSHOT.read_text().splitlines())
    return {(subject, item) for subject, _, items in lines for item in items.split()}


def write_snapshot(found: Iterable[Entry]) -> None:
    items = defaultdict(list)
    for subject, item in sorted(found):
        items[subject].append(item)
    SNAPSHOT.write_text("".join(f"{subject}: {' '.join(each)}\n" for subject, each in items.items()))


def _python() -> Iterator[Entry]:
    """Yield the names in the public modules, and those that the manual imports now or did in earlier releases."""
    paths = {*NOT_SHOWN_AS_IMPORTS}
    for module in (importlib.import_module(f"greenworker{name}") for name in MODULES):
        own = [name for name, value in vars(module).items() if _is_own(name, value, module.__name__)]
        paths |= {f"{module.__name__}.{name}" for name in (*own, *getattr(module, "__all__", ()))}
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        for module, names in re.findall(r"from (greenworker[\w.]*) import ([\w, ]+)", page.read_text()):
            paths |= {f"{module}.{name.split()[0]}" for name in names.split(",") if name.strip()}
    paths |= {f"{subject.split()[1]}.{item}" for subject, item in read_snapshot() if subject.startswith("module ")}
    for path in paths:
        module, _, name = path.rpartition(".")
        try:
            value = getattr(importlib.import_module(module), name, None)
            value = pkgutil.resolve_name(path) if value is None else value
        except (ImportError, AttributeError):
            continue  # the comparison with the snapshot reports it
        yield f"module {module}", name
        yield from _details(path, value)


def _is_own(name: str, value: Any, module: str) -> bool:
    is_constant = name.isupper() and name not in {"TYPE_CHECKING", "UTC"}
    return not name.startswith("_") and (is_constant or getattr(value, "__module__", None) == module)


def _details(path: str, value: Any) -> Iterator[Entry]:
    """Yield a function's parameters, or a class's members and their parameters. Positions start at 0."""
    if inspect.isclass(value):
        own = [base for base in value.__mro__ if base.__module__.startswith("greenworker")]
        if issubclass(value, BaseException):
            yield from ((f"bases {path}", base.__name__) for base in value.__mro__[1:-1])
        for name in {name for base in own for name in (*vars(base), *inspect.get_annotations(base))}:
            if not name.startswith("_"):
                yield f"class {path}", name
            member = inspect.getattr_static(value, name, None)
            member = getattr(member, "__func__", member)
            if (not name.startswith("_") or name == "__init__") and inspect.isfunction(member):
                yield from _details(f"{path}.{name}", member)
    elif inspect.isfunction(value):
        parameters = [each for each in inspect.signature(value).parameters.values() if each.name not in {"self", "cls"}]
        for position, each in enumerate(parameters):
            if each.kind in {each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY}:
                yield f"keywords {path}", each.name
            if each.kind is each.POSITIONAL_OR_KEYWORD:
                yield f"positions {path}", f"{position}:{each.name}"


def _app() -> Iterator[Entry]:
    """Yield the API that users reach through an App rather than by import."""
    yield from (("options of tasks", name) for name in TaskOptions.__annotations__)
    yield from (("options of calls", name) for name in SendOptions.__annotations__)
    with greenworker.App("public", settings=Settings(), set_as_current=False) as app:
        yield from _details("app.control", type(app.control))
        yield from _details("app.control.inspect()", type(app.control.inspect()))


def _fixtures() -> Iterator[Entry]:
    source = (ROOT / "greenworker/testing/plugin.py").read_text()
    return (("pytest fixtures", name) for name in re.findall(r"@pytest\.fixture.*\ndef ([a-z]\w*)", source))


def _commands() -> Iterator[Entry]:
    for name, module in COMMANDS.items():
        parser = argparse.ArgumentParser()
        configure(importlib.import_module(module), parser)
        yield "command greenworker", name
        yield from ((f"flags of {name}", flag) for action in parser._actions for flag in action.option_strings)
        listed, _, codes = f"{parser.description}\n{parser.epilog}".partition("exit codes:")
        yield from ((f"exit codes of {name}", code) for code in re.findall(r"^ +(\d+)  ", codes, re.MULTILINE))
        if name in {"inspect", "control", "dead"}:  # only their help lists their subcommands
            words = re.findall(r"^  ([a-z_]+)\b", listed, re.MULTILINE)
            yield from ((f"command greenworker {name}", word) for word in words)


def _settings() -> Iterator[Entry]:
    yield from ((f"section [{row.section}]", row.key) for row in table.ROWS)
    yield from ((f"section [{row.section} NAME]", row.key) for row in table.NAMED_ROWS)
    yield from ((f"variables [{row.section}]", row.variable) for row in table.ROWS)
    yield from (("variables", name) for name in table.OTHER_VARIABLES)


def _exit_codes() -> Iterator[Entry]:
    for name, value in vars(errors).items():
        if name.startswith("EXIT_") or hasattr(value, "exit_code"):
            yield "exit codes", f"{name}={getattr(value, 'exit_code', value)}"


def _routes() -> Iterator[Entry]:
    """Yield the HTTP routes, which the server lists in its response to an unknown path."""
    from greenworker.supervisor.web.routes import HttpRoutes
    from greenworker.supervisor.web.server import BadRequestError, HttpRequest

    site = HttpRoutes(mock.Mock(), mock.Mock(), lambda: None)
    for method in ("GET", "POST"):
        try:
            asyncio.run(site.answer(HttpRequest(method, "unknown", {}, {}, b"", "")))
        except BadRequestError as exc:
            yield from ((f"http {method}", path) for path in re.findall(r"/[\w/]*", str(exc)))


def _metrics() -> Iterator[Entry]:
    from greenworker.supervisor.web.metrics import METRICS

    for row in METRICS:
        yield from ((f"metric {row.name}", item) for item in (f"({row.kind})", *row.labels))


if __name__ == "__main__":
    write_snapshot(read_snapshot() | entries())
