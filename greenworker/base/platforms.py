"""Which operating system this is. The worker needs Linux, but projects are also developed on macOS and Windows.

Rule: importing the package, sending tasks and eager tests use no interface that those two lack. Modules on these paths
import ``posix``, ``resource`` and the like under ``if sys.platform != "win32"``, which type checkers understand.
"""

from __future__ import annotations

import sys

IS_LINUX = sys.platform == "linux"
NEEDS_LINUX = (
    f"needs Linux, but this system is {sys.platform}. Run it in a container, with Redis or RabbitMQ as the "
    "broker: see docs/how-to/containers.md in the manual"
)
