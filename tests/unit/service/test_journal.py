"""Logging to the systemd journal (service/logs.py), with a test socket in place of the journal."""

import io
import logging
import socket
import threading

import pytest

from greenworker.service.logs import MAX_MESSAGE_CHARS, Journal, LogHandler, TextFormatter, is_journal_stream


@pytest.fixture
def journal(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "journal"))
        listening.settimeout(5.0)
        yield listening


def fields(datagram: bytes) -> dict[str, str]:
    found = {}
    while datagram:
        name, _, rest = datagram.partition(b"\n")
        length = int.from_bytes(rest[:8], "little")
        found[name.decode()], datagram = rest[8 : 8 + length].decode(), rest[9 + length :]
    return found


def record(text: str, **more) -> logging.LogRecord:
    made = logging.LogRecord("shop", logging.ERROR, "shop.py", 7, text, None, None)
    made.__dict__.update(more)
    return made


def handler_for(journal, stream=None) -> LogHandler:
    handler = LogHandler(stream or io.StringIO(), threading.RLock, Journal(socket.socket, journal.getsockname()))
    handler.setFormatter(TextFormatter(color=False))
    return handler


def test_journal_entry_has_structured_fields(journal):
    handler_for(journal).handle(record("two\nlines", task_id="id-1", task_name="shop.add"))
    found = fields(journal.recv(65_536))
    assert found.pop("MESSAGE").endswith("ERROR   shop [shop.add[id-1]]: two\nlines")
    assert found == {
        "PRIORITY": "3",
        "SYSLOG_IDENTIFIER": "greenworker",
        "LOGGER": "shop",
        "CODE_FILE": "shop.py",
        "CODE_LINE": "7",
        "TASK_NAME": "shop.add",
        "TASK_ID": "id-1",
    }


def test_stalled_journal_drops_lines_instead_of_blocking(journal):
    handler = handler_for(journal)
    for number in range(2_000):
        handler.handle(record(f"line {number}"))
    assert not handler.to_journal(record("a process's last words"), may_lose=False)
    taken = 0
    journal.setblocking(False)
    with pytest.raises(BlockingIOError):
        while True:
            journal.recv(65_536)
            taken += 1
    handler.handle(record("later"))
    assert (
        fields(journal.recv(65_536))["MESSAGE"]
        == f"{2_000 - taken} log line(s) dropped: the journal was not keeping up"
    )
    assert fields(journal.recv(65_536))["MESSAGE"].endswith("later")


def test_lines_fall_back_to_stream_when_journal_refuses(journal):
    stream, too_long = io.StringIO(), "z" * MAX_MESSAGE_CHARS  # more than a datagram holds
    handler = handler_for(journal, stream)
    handler.handle(record("accepted"))
    handler.handle(record(too_long))
    journal.close()
    handler.handle(record("nobody there"))
    assert [line.partition("shop: ")[2] for line in stream.getvalue().splitlines()] == [too_long, "nobody there"]


def test_journal_stream_is_detected_by_device_and_inode(tmp_path):
    with (tmp_path / "log").open("w") as stream:
        stat = (tmp_path / "log").stat()
        assert is_journal_stream(stream, {"JOURNAL_STREAM": f"{stat.st_dev}:{stat.st_ino}"})
        assert not is_journal_stream(stream, {"JOURNAL_STREAM": "8:1"})
        assert not is_journal_stream(stream, {})
