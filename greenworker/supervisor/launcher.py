"""Starts a process: from scratch, or as a fork of a template (``worker/process/template``).

The supervisor adopts the forks. So it gets their exit codes itself, and they outlive a template that dies.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
from collections.abc import Callable, Mapping, Sequence

from greenworker.service.handover import CRASHED_VARIABLE, handover_environ
from greenworker.service.ipc import (
    IMPORT_TEMPLATE_VARIABLE,
    TEMPLATE_MESSAGE_BYTES,
    WORKER_TEMPLATE_VARIABLE,
    WorkerIdentity,
)
from greenworker.settings.early import WORKER_NAME_VARIABLE
from greenworker.supervisor.child import Child, Process, TemplateError
from greenworker.supervisor.plan import predecessors, template_predecessors
from greenworker.supervisor.table import Role, Table

logger = logging.getLogger(__name__)

FORK_TIMEOUT = 5.0  # seconds; a fork takes some hundredths
PR_SET_CHILD_SUBREAPER = 36  # from <linux/prctl.h>
TEMPLATE_VARIABLES = {Role.IMPORT_TEMPLATE: IMPORT_TEMPLATE_VARIABLE, Role.WORKER_TEMPLATE: WORKER_TEMPLATE_VARIABLE}

# Starts a worker process, given extra environment variables and the file descriptors to inherit.
Spawn = Callable[[Mapping[str, str], Sequence[int]], Process]


def launch(child: Child, table: Table[Child], spawn: Spawn, environ: dict[str, str], *, is_alone: bool) -> None:
    """Start the process of a new entry, and connect it. Raise OSError on failure."""
    generation = child.generation
    environ[WORKER_NAME_VARIABLE] = child.worker_name
    environ[CRASHED_VARIABLE] = "yes" if generation.restarts[child.position].until else ""
    environ |= handover_environ(
        child.mailbox,
        [each.pid for each in predecessors(child, table)],
        child.inherited_name,
        generation=0 if is_alone else generation.number,
        is_standby=generation is not table.current,
    )
    with contextlib.ExitStack() as stack:
        ours, theirs = map(stack.enter_context, socket.socketpair())
        descriptors = [theirs.fileno()]
        count = 0 if is_alone else generation.count(child.worker_name)
        environ |= WorkerIdentity(child.position.number, count, theirs.fileno()).environ()
        control = None
        if child.role is not Role.WORKER:
            control, request = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            descriptors.append(request.fileno())
            numbers = [request.fileno(), *(each.pid for each in template_predecessors(child, table))]
            environ[TEMPLATE_VARIABLES[child.role]] = " ".join(map(str, numbers))
        child.attach(spawn(environ, descriptors), ours, control)


def fork(template: Child, environ: Mapping[str, str], descriptors: Sequence[int]) -> Process:
    """See Spawn."""
    control = template.control
    assert control is not None
    control.settimeout(FORK_TIMEOUT)
    try:
        socket.send_fds(control, [json.dumps(environ).encode()], descriptors)
        pid = int(control.recv(TEMPLATE_MESSAGE_BYTES))
    except (OSError, ValueError) as exc:
        raise TemplateError from exc
    if not pid:
        raise OSError(f"the {template} cannot fork")
    return AdoptedProcess(pid)


class AdoptedProcess:
    """A child of this process that another one has forked."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._exit_code: int | None = None

    def poll(self) -> int | None:
        if self._exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def send_signal(self, signum: int, /) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)


def become_subreaper() -> bool:
    """Adopt all orphaned descendants from now on. Return False, and log, if the system refuses."""
    import ctypes  # imported lazily to save memory

    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0:
        return True
    logger.warning("Not preloading: this system refuses PR_SET_CHILD_SUBREAPER (%s)", os.strerror(ctypes.get_errno()))
    return False
