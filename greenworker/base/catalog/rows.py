"""The fields of a row in the catalog."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

# Attributes by their owner, separated by spaces:
#
#     {
#         "amqp.serialization": "loads dumps",  # of a module
#         "amqp:Connection": "_on_blocked",     # of a class
#         "amqp:Connection()": "_transport",    # of its instances
#         "threading": "_ThreadHandle>=3.13",   # only from this version of its package on
#         "celery.app.autoretry:add_autoretry_behaviour": "_orig_run",  # that a function sets
#     }
type Names = Mapping[str, str]
NO_NAMES: Names = {}


class Kind(Enum):
    """When a row's change is made. The first six kinds are integrations, which ``integrations/registry`` installs."""

    GREEN = auto()  # in green pools, when its module is imported; the installer gets a DriverThreads
    OBSERVER = auto()  # likewise, but not before the project has loaded, so that it wraps the hooks of APM agents
    TIMER = auto()  # like an observer, but in all pools, and only with [worker] time_breakdown
    REUSE = auto()  # in all pools, when its module is imported, and only with [worker] reuse_connections
    LIMITER = auto()  # like a timer, but only with [host PATTERN]
    WIRED = auto()  # by the step of startup that has its arguments
    REQUIRED = auto()  # by the worker's own code, which calls ``guard.require`` because it cannot do without
    BUILT_IN = auto()  # by the worker's own code, which asks ``guard.is_usable`` if the row has private names


class Versions(NamedTuple):
    """The oldest supported release series of a package, and the newest that the tests have passed on."""

    requirement: str  # for pip, so it may have an extra
    oldest: str
    newest: str

    @property
    def package(self) -> str:
        return self.requirement.partition("[")[0]

    def __str__(self) -> str:
        if self.oldest == self.newest:
            return f"{self.package} {self.newest}"
        return f"{self.package} {self.oldest} to {self.newest}"


PYTHON = Versions("Python", "3.12", "3.15")


class Row(NamedTuple):
    """A change to another package, or a use of its private names."""

    name: str  # for an integration, as in ``[worker] disabled_integrations``
    kind: Kind
    change: str  # what we do
    reason: str  # what the package does by itself. Once no supported version does that, the row can go
    loss: str  # what happens without the change; after a colon, what the user can do about that
    code: str  # our files or folders that do it, separated by spaces
    tested: Versions = PYTHON
    upstream: tuple[str, ...] = ()  # URLs of the issues or sources that show the reason

    patches: Names = NO_NAMES  # the attributes of modules and classes that hold our code afterwards
    private_names: Names = NO_NAMES  # if one is missing, the change is not made, and one line says so
    optional_names: Names = NO_NAMES  # if one is missing, our code has a fallback, and one line says so
    unchecked_names: Names = NO_NAMES  # only old versions have these, or their loss does little harm

    # Only for integrations:
    module: str = ""  # whose import installs it
    installer: str = ""  # ``module:function`` in ``greenworker.integrations``; empty if the caller of ``admit`` does it
    in_children: bool = False  # only for the manual: children keep observers and timers, but not the kind GREEN
