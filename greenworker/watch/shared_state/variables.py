"""Reads a local variable of a frame on the caller's stack.

Rule: write nothing. Before Python 3.13, ``f_locals`` leaves a copy of all variables in the frame, which keeps a dropped
file from closing. Tracing then writes that copy back, which confuses variables of the same name, and undoes what other
threads have assigned to the variables of a closure: https://github.com/python/cpython/issues/74929.
https://peps.python.org/pep-0667/ has fixed that, so ctypes is only needed for Python 3.11 and 3.12.
"""

from __future__ import annotations

import ctypes
import sys
from types import FrameType
from typing import Any

POINTER_SIZE = ctypes.sizeof(ctypes.c_void_p)
# Python 3.11 has no function that reads one variable, so we read the interpreter's memory. The frame object points to
# a C struct, _PyInterpreterFrame, which ends with an array of the variables. See Include/internal/pycore_frame.h.
STRUCT_OFFSET = object.__basicsize__ + POINTER_SIZE  # in the frame object, after its header and f_back
CODE_OFFSET = 4 * POINTER_SIZE  # in the struct, whose fifth pointer is f_code
VARIABLES_OFFSET = 8 * POINTER_SIZE + 8  # in the struct, after eight pointers and eight bytes of small fields


def read_variable(frame: FrameType, name: str, default: object) -> Any:
    """Return the variable's value, or ``default`` if it has none or cannot be read."""
    try:
        return _read(frame, name)
    except (KeyError, NameError, ValueError):  # Each version of ``_read`` has its own error for a missing value.
        return default


if sys.version_info >= (3, 13):

    def _read(frame: FrameType, name: str) -> Any:
        return frame.f_locals[name]

elif sys.version_info >= (3, 12):
    # This calls PyFrame_GetVar(frame, name) of the C API. Its result and both arguments are Python objects.
    _prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.py_object)
    _read = _prototype(("PyFrame_GetVar", ctypes.pythonapi))

else:

    def _read(frame: FrameType, name: str) -> Any:
        code = frame.f_code
        struct_address = _pointer_at(id(frame) + STRUCT_OFFSET)  # In CPython, an object's id is its address.
        has_expected_layout = _pointer_at(struct_address + CODE_OFFSET) == id(code)
        if not has_expected_layout:
            raise NameError(name)  # Reading on could crash the process, so the variable counts as unreadable.

        # The array has the ordinary variables first, and then the cells, which hold the variables of closures.
        # An argument that is also a cell appears only once, in the first part.
        cells = code.co_cellvars + code.co_freevars
        names_in_array = list(code.co_varnames)
        names_in_array += [cell for cell in cells if cell not in code.co_varnames]

        address = struct_address + VARIABLES_OFFSET + names_in_array.index(name) * POINTER_SIZE
        value: Any = ctypes.py_object.from_address(address).value
        if name in cells:
            return value.cell_contents
        return value

    def _pointer_at(address: int) -> int:
        return ctypes.c_size_t.from_address(address).value
