"""Reads a local variable of a frame on the caller's stack.

Rule: write nothing. Before Python 3.13, ``f_locals`` leaves a copy of all variables in the frame, which keeps a dropped
file from closing. Tracing then writes that copy back, which confuses variables of the same name, and undoes what other
threads have assigned to a closure's.
"""

from __future__ import annotations

import ctypes
import sys
from types import FrameType
from typing import Any

POINTER_SIZE = ctypes.sizeof(ctypes.c_void_p)
# Offsets in Python 3.11's PyFrameObject and _PyInterpreterFrame, from Include/internal/pycore_frame.h
FRAME_DATA = object.__basicsize__ + POINTER_SIZE
CODE = 4 * POINTER_SIZE
VARIABLES = 8 * POINTER_SIZE + 8


def read_variable(frame: FrameType, name: str, default: object) -> Any:
    """Return the variable's value, or ``default`` if it has none or cannot be read."""
    try:
        return _read(frame, name)
    except (KeyError, NameError, ValueError):  # how the three ways say that
        return default


if sys.version_info >= (3, 13):

    def _read(frame: FrameType, name: str) -> Any:
        return frame.f_locals[name]

elif sys.version_info >= (3, 12):
    _prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.py_object)
    _read = _prototype(("PyFrame_GetVar", ctypes.pythonapi))

else:

    def _read(frame: FrameType, name: str) -> Any:
        code = frame.f_code
        data = _pointer_at(id(frame) + FRAME_DATA)
        if _pointer_at(data + CODE) != id(code):  # this build has another layout
            raise NameError(name)
        cells = code.co_cellvars + code.co_freevars
        names = [*code.co_varnames, *(each for each in cells if each not in code.co_varnames)]
        value: Any = ctypes.py_object.from_address(data + VARIABLES + names.index(name) * POINTER_SIZE).value
        return value.cell_contents if name in cells else value

    def _pointer_at(address: int) -> int:
        return ctypes.c_size_t.from_address(address).value
