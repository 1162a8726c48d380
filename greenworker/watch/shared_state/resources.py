"""Recognizes connections, files and settings of the process. Their state is held in C, where no snapshot sees it."""

from __future__ import annotations

import csv
import io
import linecache
import locale
import os
import re
import socket
import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.changes import Holder

CONNECTION_CLASS = re.compile(
    r"_socket\.socket|sqlalchemy\.(Session|Connection)|pycurl\.Curl|asyncio\.AbstractEventLoop"
    r"|\w*(psycopg|sql|db)\w*\.\w*(connection|cursor)",  # database drivers, as in "sqlite3.Cursor"
    re.IGNORECASE,
)
FILE_TYPE_IDS = frozenset(
    map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedReader, io.BufferedRandom, io.FileIO))
)
# This matches two lines with the same indentation, each of which may end with a comment.
UMASK_READ = re.compile(
    r"(?P<indent>\s*)(?P<variable>\w+) *= *(os\.)?umask\(\w+\)\s*(#.*)?\n"  # old = os.umask(0)
    r"(?P=indent)(os\.)?umask\((?P=variable)\)\s*(#.*)?\n?"  # os.umask(old)
)


def read_process_settings() -> dict[str, object]:
    """Return some settings of the whole process, by the expression that a finding shows for each."""
    return {
        "getlocale()": locale.setlocale(locale.LC_ALL),  # Without a second argument, this only reads.
        "getdefaulttimeout()": socket.getdefaulttimeout(),
        "getrecursionlimit()": sys.getrecursionlimit(),
        "field_size_limit()": csv.field_size_limit(),
    }


def only_reads_umask(frame: FrameType) -> bool:
    """Return whether a frame is at either line of ``old = os.umask(0)``, directly followed by ``os.umask(old)``.

    Python has no other way to read the umask. It is harmless, because no green run can start between the two lines.
    """
    path = frame.f_code.co_filename
    previous_line = linecache.getline(path, frame.f_lineno - 1)
    line = linecache.getline(path, frame.f_lineno)
    next_line = linecache.getline(path, frame.f_lineno + 1)
    return bool(UMASK_READ.fullmatch(previous_line + line) or UMASK_READ.fullmatch(line + next_line))


def is_connection(value: Any) -> bool:
    return any(CONNECTION_CLASS.fullmatch(name) for name in objects.class_names(value))


def is_session(connection: Any) -> bool:
    return not {"sqlalchemy.Session", "sqlalchemy.Connection"}.isdisjoint(objects.class_names(connection))


def is_stream(connection: Any) -> bool:
    """Return whether the messages of concurrent runs could get mixed up. Datagrams, as for StatsD, cannot."""
    if not issubclass(type(connection), socket.SocketType):
        return True  # Any other connection, such as a database driver's, counts as a stream.
    # This reads ``connection.type`` through the built-in class, so that no property of a subclass runs.
    socket_type = vars(socket.SocketType)["type"].__get__(connection)
    return bool(socket_type == socket.SOCK_STREAM)


def is_default_loop(loop: Any) -> bool:
    """Return whether ``asyncio.get_event_loop()`` returns this loop, and would give one loop to all green tasks."""
    if "nest_asyncio" in sys.modules:  # Each green task then gets a loop of its own.
        return False
    try:
        return sys.modules["asyncio"].get_event_loop() is loop
    except RuntimeError:  # No loop is set.
        return False


def has_asyncio_connection(holders: Iterable[Holder]) -> bool:
    """Return whether any of these objects has a connection of asyncio. A snapshot does not look into pools."""
    asyncio = sys.modules["asyncio"]
    connection_classes = (asyncio.BaseTransport, asyncio.StreamWriter)
    for holder in holders:
        target = holder.get_object()
        was_freed = type(target) is object
        if was_freed:
            continue
        _, values = holder.reader.read(target)
        for value in values:
            # A tuple, like the one from ``open_connection``, is not a holder itself.
            items = tuple.__iter__(value) if issubclass(type(value), tuple) else (value,)
            if any(issubclass(type(item), connection_classes) for item in items):
                return True
    return False


def is_file(value: Any) -> bool:
    return id(type(value)) in FILE_TYPE_IDS


def overwritten_path(file: Any) -> str | None:
    """Return the path of a file that is open for writing. Return None if it is only read or appended to."""
    # A text file wraps a buffered file, which wraps the raw FileIO.
    while is_file(file) and type(file) is not io.FileIO:
        if type(file) is io.TextIOWrapper:
            file = file.buffer
        else:
            file = file.raw
    # A raw file's mode is always binary. It is "rb+" for both "r+" and "w+".
    if type(file) is not io.FileIO or file.mode not in ("wb", "xb", "rb+"):
        return None
    path = file.name  # This is a number if the file was opened from a descriptor.
    if type(path) is not str or path == os.devnull:
        return None
    return path
