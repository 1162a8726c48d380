"""Reads a local variable of a frame on the caller's stack.

Rule: write nothing. Before Python 3.13, ``f_locals`` leaves a copy of all variables in the frame, which keeps a dropped
file from closing. Tracing then writes that copy back, which confuses variables of the same name, and undoes what other
threads have assigned to the variables of a closure: https://github.com/python/cpython/issues/74929.
https://peps.python.org/pep-0667/ has fixed that, so ctypes is only needed for Python 3.12.
"""

from __future__ import annotations

import ctypes
import sys
from types import FrameType
from typing import Any


def read_variable(frame: FrameType, name: str, default: object) -> Any:
    """Return the variable's value, or ``default`` if it has none or cannot be read."""
    try:
        return _read(frame, name)
    except (KeyError, NameError):  # Each version of ``_read`` has its own error for a missing value.
        return default


if sys.version_info >= (3, 13):

    def _read(frame: FrameType, name: str) -> Any:
        return frame.f_locals[name]

else:
    # This calls PyFrame_GetVar(frame, name) of the C API. Its result and both arguments are Python objects.
    _prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.py_object)
    _read = _prototype(("PyFrame_GetVar", ctypes.pythonapi))
