"""The error of a user-defined step, which says where the step failed and whether another try may help."""

from __future__ import annotations

import errno
import sys
import traceback

from greenworker.bootsteps.order import describe_step
from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE, BrokerError, GreenworkerError

# Exceptions that indicate a bug in the step, which a restart will not fix. Any other may be caused by the environment,
# and is worth retrying.
PROGRAMMING_ERRORS = (TypeError, AttributeError, NameError, ImportError, SyntaxError, NotImplementedError)


# Libraries share no base class for an unreachable server, but they use similar class names.
CONNECTION_ERRORS = frozenset({"ConnectionError", "ConnectError", "TimeoutError", "OperationalError", "InterfaceError"})
FILE_ERRORS = (FileNotFoundError, FileExistsError, PermissionError, IsADirectoryError, NotADirectoryError)
PORT_ADVICE = (
    ". Each worker process runs the boot steps, and only one can listen on a port. Run one process on a free port, or "
    "replace a probe's server with greenworker's own: set [http] listen, and probe /livez and /readyz"
)


class StepError(GreenworkerError):
    """A user-defined step raised ``cause``. ``exit_code`` indicates whether restarting the worker may help."""

    def __init__(self, step: type, action: str, cause: Exception) -> None:
        self.cause = cause
        self.exit_code = _exit_code_for(cause)
        where = _place_in_step(step, cause)
        advice = ""
        if isinstance(cause, OSError) and cause.errno == errno.EADDRINUSE:
            advice = PORT_ADVICE
        elif self.exit_code == EXIT_CONFIG:
            advice = ". Fix or remove the step"
        super().__init__(f"{describe_step(step)} could not {action}{where}: {type(cause).__name__}: {cause}{advice}")

    @property
    def is_connection_error(self) -> bool:
        """Whether the step failed to reach a server, so that a retry may succeed."""
        names = {each.__name__ for each in type(self.cause).__mro__}
        is_network_error = isinstance(self.cause, OSError) and not isinstance(self.cause, FILE_ERRORS)
        return is_network_error or isinstance(self.cause, BrokerError) or bool(names & CONNECTION_ERRORS)


def _exit_code_for(cause: Exception) -> int:
    default = EXIT_SOFTWARE
    if isinstance(cause, PROGRAMMING_ERRORS):
        default = EXIT_CONFIG  # after which systemd does not restart the worker
    return getattr(cause, "exit_code", default)


def _place_in_step(step: type, cause: Exception) -> str:
    """Name the last line of the step's own file. The traceback's very last one is often deep inside a library."""
    step_file = getattr(sys.modules[step.__module__], "__file__", "")
    for frame in reversed(traceback.extract_tb(cause.__traceback__)):
        if frame.filename == step_file:
            return f" at line {frame.lineno}"
    return ""
