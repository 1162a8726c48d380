"""Installs the integrations of ``base/catalog/integrations``, and knows which of them are active in this process.

Rules:

* An integration's module is imported only after its library. Importing psycopg2 here would cost every worker 5 MB.
  Observers and timers import no library, so they may come earlier.
* One that does not fit the installed version declines with one warning, and the library's import succeeds.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from greenworker.base.catalog import guard
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.catalog.rows import Kind, Row
from greenworker.green import unpatching
from greenworker.green.backends import get_backend
from greenworker.green.patching import GREEN_POOLS, call_when_imported, patch_when_imported

if TYPE_CHECKING:
    from greenworker.integrations.drivers.threads import DriverThreads

logger = logging.getLogger(__name__)

ACTIVE = "active"
DECLINED = "declined"
DISABLED = "disabled"
# What an unknown version raises, or a module of the project that has the library's name
MISMATCHES = (ImportError, AttributeError, TypeError, NotImplementedError)


class Registry:
    """``states`` has ACTIVE, DECLINED or DISABLED by name. An integration that was never needed is not in it."""

    def __init__(self) -> None:
        self.states: dict[str, str] = {}
        self.is_observing = False
        self._is_timing = False
        self._threads: dict[str, DriverThreads] = {}
        self._is_quiet = False

    def disable(self, names: Iterable[str]) -> None:
        """Keep these integrations from being installed."""
        self.states.update(dict.fromkeys(names, DISABLED))

    def adapt_libraries(self, pool: str) -> None:
        """Adapt each library to green threads once it is imported. Call right after monkey-patching."""
        if pool not in GREEN_POOLS:
            return
        for row in self._rows(Kind.GREEN):
            patch_when_imported(row.module, partial(self._adapt, row.name, pool))

    def reuse_connections(self, pool: str) -> None:
        """Let each HTTP library share its idle connections once it is imported. Call before loading the project."""
        for row in self._rows(Kind.REUSE):
            call_when_imported(row.module, partial(self.install, row.name, get_backend(pool)))

    def observe_calls(self) -> None:
        """Install the hooks of each client once it is imported. Idempotent."""
        if not self.is_observing:
            self.is_observing = True
            self._install_when_imported(Kind.OBSERVER)

    def limit_calls(self) -> None:
        """Install the hooks for ``[host PATTERN]``. They wrap those of ``observe_calls``, so call that first."""
        self._install_when_imported(Kind.LIMITER)

    def time_queries(self) -> None:
        """Install the hooks of each database library once it is imported. Idempotent."""
        if not self._is_timing:
            self._is_timing = True
            self._install_when_imported(Kind.TIMER)

    def import_hooks(self) -> None:
        """Import the observers and timers without installing them. Call before forking.

        Otherwise each fork would import its own copy, from files that an upgrade may have replaced by then.
        """
        for row in *self._rows(Kind.OBSERVER), *self._rows(Kind.TIMER):
            resolve_name(f"greenworker.integrations.{row.installer}")

    def _install_when_imported(self, kind: Kind) -> None:
        self._is_quiet = unpatching.is_undone()  # the worker warns of the libraries that a child has inherited
        for row in self._rows(kind):
            call_when_imported(row.module, partial(self.install, row.name))
        self._is_quiet = False

    def install(self, name: str, *args: object) -> None:
        """Call an integration's installer with ``args``, unless it is disabled or declines."""
        if not self.admit(name):
            return
        try:
            resolve_name(f"greenworker.integrations.{INTEGRATIONS[name].installer}")(*args)
        except MISMATCHES as exc:
            self._decline(name, str(exc))

    def admit(self, name: str) -> bool:
        """Return whether an integration is enabled and has its private names. If so, it counts as active."""
        if self.is_off(name):
            return False
        missing = guard.first_missing(INTEGRATIONS[name].private_names)
        if missing:
            self._decline(name, f"it lacks {missing}")
            return False
        self.states[name] = ACTIVE
        return True

    def held_back(self) -> list[str]:
        """Return the packages of the drivers that block as in Celery's pool, and would yield with --thread-safe."""
        names = [name for name, threads in self._threads.items() if threads.is_held_back()]
        return [INTEGRATIONS[name].module.partition(".")[0] for name in names]

    def is_off(self, name: str) -> bool:
        """Return whether an integration is disabled or has declined."""
        return self.states.get(name) in (DECLINED, DISABLED)

    def _rows(self, kind: Kind) -> list[Row]:
        return [row for row in INTEGRATIONS.values() if row.kind is kind and not self.is_off(row.name)]

    def _adapt(self, name: str, pool: str) -> None:
        from greenworker.integrations.drivers.threads import DriverThreads  # lazy: other pools do not need it

        self._threads[name] = DriverThreads(get_backend(pool))
        self.install(name, self._threads[name])

    def _decline(self, name: str, problem: str) -> None:
        self.states[name] = DECLINED
        if not self._is_quiet:
            row = INTEGRATIONS[name]
            logger.warning(
                "Cannot adapt %s (%s), so the %s integration is off. This is %s. %s",
                row.module,
                problem,
                name,
                guard.describe_versions(row.tested),
                row.loss,
            )


registry = Registry()  # the patches are the process's, so there is one
