"""Exempts the transports and result backends that speak HTTP from ``[host PATTERN]``, wherever they are used.

Only the methods that talk to the service are marked. Others call the project's code, such as its errbacks.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from functools import cache, partial

from greenworker.broker.limits.calls.own import own_calls, project_calls
from greenworker.green.patching import call_when_imported

TRANSPORTS = ("SLMQ", "SQS", "azureservicebus", "azurestoragequeues", "consul", "etcd", "gcpubsub")
BACKENDS = ("arangodb", "azureblockblob", "consul", "cosmosdbsql", "couchdb", "dynamodb", "elasticsearch", "gcs", "s3")
STORAGE_METHODS = frozenset(
    {"__init__", "get", "mget", "set", "_set_with_state", "delete", "incr", "expire", "cleanup", "_apply_chord_incr"}
)


@cache  # once for each process
def install() -> None:
    for module in (f"kombu.transport.{name}" for name in TRANSPORTS):
        call_when_imported(module, partial(_mark_transport, module))
    for module in (f"celery.backends.{name}" for name in BACKENDS):
        call_when_imported(module, partial(_mark_backend, module))


def _mark_transport(module: str) -> None:
    transport = sys.modules[module].Transport
    for owner in transport, transport.Channel, transport.Channel.QoS:
        if owner.__module__.startswith(module):
            _mark(owner, list(vars(owner)))
    transport._deliver = project_calls(transport._deliver)  # a poll calls the consumers' callbacks through it


def _mark_backend(module: str) -> None:
    for owner in list(vars(sys.modules[module]).values()):
        if isinstance(owner, type) and owner.__module__ == module:
            _mark(owner, STORAGE_METHODS)


def _mark(owner: type, names: Iterable[str]) -> None:
    for name in names:
        method = vars(owner).get(name)
        if inspect.isfunction(method):
            setattr(owner, name, own_calls(method))
