"""Appended to a project: its import starts a process that outlives the command."""

import os
import subprocess

with open(f"helper-{os.getpid()}.pid", "w") as file:
    file.write(str(subprocess.Popen(["sleep", "600"], close_fds=False).pid))
