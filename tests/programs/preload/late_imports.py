"""The module ``extra`` of ``project``. It tells which of greenworker's modules were imported since the first fork."""

import importlib
import os
import sys

at_forks = []
os.register_at_fork(after_in_child=lambda: at_forks.append(set(sys.modules)))


def use():
    importlib.import_module("smtplib")  # a client that is observed, and that the project has not imported yet
    return sorted(name for name in set(sys.modules) - at_forks[0] if name.startswith("greenworker."))
