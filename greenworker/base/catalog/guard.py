"""Checks the rows of the catalog against the installed packages.

Rule: a version is judged by its names, not by its number. Most new releases keep them, and then nothing is logged.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from greenworker.base.catalog import brokers, celery, green, integrations, runs
from greenworker.base.catalog.rows import PYTHON, Names, Versions
from greenworker.errors import VersionError

ROWS = {row.name: row for table in (integrations, green, runs, brokers, celery) for row in table.ROWS}
logged_warnings: list[str] = []  # for ``doctor``; at most two for each row


@functools.cache
def require(name: str) -> None:
    """Raise VersionError if the installed package lacks a private name of this row."""
    row = ROWS[name]
    missing = first_missing(row.private_names)
    if missing:
        raise refusal(row.tested, missing)


@contextmanager
def relying_on(tested: Versions) -> Iterator[None]:
    """Raise VersionError if the block misses any name, even a public one. The block must run none of the project."""
    try:
        yield
    except (ImportError, AttributeError) as exc:
        raise refusal(tested, str(exc)) from exc


@functools.cache
def is_usable(name: str) -> bool:
    """Return whether the installed package has the private names of this row. If not, warn once."""
    row = ROWS[name]
    missing = first_missing(row.private_names)
    if missing:
        warn_once(f"Cannot adapt {describe_versions(row.tested)}, which lacks {missing}. {row.loss}")
    return not missing


def warn_of_fallbacks() -> None:
    """Log a line for each row that lacks an optional name. Call after the project's import: this imports nothing."""
    for row in ROWS.values():
        imported = {owner: names for owner, names in row.optional_names.items() if _module_of(owner) in sys.modules}
        missing = first_missing(imported)
        if missing:
            tested = PYTHON if _package_of(missing) in sys.stdlib_module_names else row.tested
            versions = describe_versions(tested)
            warn_once(f"Cannot adapt all of {versions}, which lacks {missing}. This is what may happen: {row.loss}")


def first_missing(names: Names) -> str:
    """Return the first of these names that should exist and does not, or "". This imports their modules."""
    for owner, attributes in names.items():
        for each in attributes.split():
            attribute, _, since = each.partition(">=")
            if not _exists(owner, attribute) and is_expected(owner, since):
                return full_name(owner, attribute)
    return ""


def is_expected(owner: str, since: str) -> bool:
    """Return whether the installed package of ``owner`` is at least the version ``since``, which may be empty."""
    if not since:
        return True
    return parse_version(_installed_version(_package_of(owner))) >= parse_version(since)


def full_name(owner: str, attribute: str) -> str:
    """Return ``module:attribute`` or ``module:Class.attribute``."""
    separator = "." if ":" in owner else ":"
    return owner.removesuffix("()") + separator + attribute


def parse_version(version: str) -> tuple[int, ...]:
    """Return the release series: (3, 15) for "3.15.0rc1"."""
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])


def describe_versions(tested: Versions) -> str:
    """Return a text such as "kombu 5.8.0 (tested: kombu 5.6 to 5.7)"."""
    installed = _installed_version(tested.package) or "of an unknown version"
    return f"{tested.package} {installed} (tested: {tested})"


def _installed_version(package: str) -> str:
    """Return "" if the package is not installed, or has no metadata."""
    if package == PYTHON.package or package in sys.stdlib_module_names:
        return sys.version.split()[0]
    from importlib import metadata  # lazy: it imports socket

    for distribution in package, package.removesuffix("-binary"):
        for found in metadata.distributions(name=distribution):
            return found.version
    return ""


def refusal(tested: Versions, missing: str) -> VersionError:
    """Return the error for a package that lacks something which the worker cannot do without."""
    package = tested.package
    installed = _installed_version(package)
    if not installed:
        return VersionError(f"expected {tested}, but it is not installed ({missing}): pip install {package}")
    found = f"expected {tested}, got {installed}, which"
    if tested is PYTHON:
        remedy = "use an earlier Python"
    elif parse_version(installed) == parse_version(tested.newest):  # a patch release has changed it
        found = f"unlike the tested releases of {tested}, {installed}"
        remedy = f"pip install '{package}<{installed}'"
    else:
        remedy = f"pip install '{package}=={tested.newest}.*'"
    return VersionError(f"{found} lacks what greenworker needs ({missing}): upgrade greenworker, or {remedy}")


def warn_once(text: str) -> None:
    """Log a warning about a package's version, and keep it for ``doctor``."""
    if text not in logged_warnings:
        logged_warnings.append(text)
        logging = importlib.import_module("logging")  # lazy: its locks must be created after patching
        logging.getLogger(__name__).warning("%s", text)


def _module_of(name: str) -> str:
    return name.partition(":")[0]


def _package_of(name: str) -> str:
    return _module_of(name).partition(".")[0]


def _exists(owner_name: str, attribute: str) -> bool:
    module_name, _, path = owner_name.removesuffix("()").partition(":")
    try:
        importlib.import_module(module_name)
    except (ImportError, AttributeError) as exc:  # kombu's Redis transport raises the second without redis-py
        # If the whole package or one of its dependencies is not installed, its user reports that, with better advice.
        has_moved = isinstance(exc, ImportError) and (exc.name or "").startswith(f"{_package_of(module_name)}.")
        return not has_moved
    try:
        owner = pkgutil.resolve_name(f"{module_name}:{path}")
    except AttributeError:  # the class has gone too
        return False
    if hasattr(owner, attribute):
        return True
    if inspect.isfunction(owner):
        return attribute in inspect.unwrap(owner).__code__.co_names
    return owner_name.endswith("()") and _is_used_by_methods(owner, attribute)


def _is_used_by_methods(owner: type, attribute: str) -> bool:
    """Return whether a method of the class mentions the attribute, as in ``self._sock = None``.

    Making an instance to look at would often need a server.
    """
    for base in owner.__mro__:
        for member in vars(base).values():
            if isinstance(member, property):
                function = member.fget
            elif inspect.isfunction(member):
                function = inspect.unwrap(member)  # an APM agent may have wrapped it
            else:
                continue
            if inspect.isfunction(function) and attribute in function.__code__.co_names:
                return True
    return False
