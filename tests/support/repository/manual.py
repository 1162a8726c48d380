"""Runs the code blocks of a page of the manual, in order and as printed, in a separate folder.

How a block is handled depends on its language, and on whether its first line names a file:

* ``# shop/tasks.py`` or ``# shop.ini`` in the first line: the block is written to that file, or appended to it if
  ``, continued`` follows the name. Running workers are restarted, as the manual tells readers to do.
* ``python``: a program that must exit with 0. ``pycon``: a session whose output is compared.
* ``sh``: a script that must exit with 0. ``console``: commands after ``$``, whose output is compared if any is
  shown. A worker keeps running until the end of the page, or until the next block that starts one.
* ``ini``: settings that ``greenworker check-config`` must accept.

To skip a block that cannot be run here, put a hidden comment above it: ``<!-- not run: REASON -->``. A block inside
an HTML comment is run but not shown, which suits setup that another page explains.

When output is compared, ``...`` matches anything, and whitespace, times, ids and the host name may differ. URLs of
brokers and of ``example.org`` are replaced with those of the test's own servers.
"""

from __future__ import annotations

import os
import pty
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import django

from greenworker.errors import EXIT_PUT_BACK

REPOSITORY = Path(__file__).resolve().parents[3]
BLOCK = re.compile(r"(?P<excuse><!-- not run: .+ -->\n+)?^```(?P<language>\w*)\n(?P<text>(?:.*\n)*?)```$", re.M)
FILE = re.compile(r"# (?P<name>[\w./-]+\.\w+)(?P<continued>, continued)?\n")
SERVER = re.compile(r"((python manage\.py )?greenworker|celery .*) (worker|beat)\b(?!.*--(list|help))")
URLS = {
    "rabbitmq": re.compile(r"\bamqp://[^\s'\"`]+"),
    "redis": re.compile(r"\bredis://[^\s'\"`]+"),
    "postgresql": re.compile(r"\bpostgresql://[^\s'\"`]+"),
    "port": re.compile(r"(?<=127\.0\.0\.1:)9270\b"),
    "web": re.compile(r"https?://[\w.]*\bexample\.org\b"),
}
VARYING = {
    r"\x1b\[[\d;?]*[a-zA-Z]|\r": "",
    r"\b\d{4}-\d\d-\d\d([ T]\d\d:\d\d:\d\d([.,]\d+)?(Z|[+-]\d\d:\d\d)?)?\b": "TIME",
    r"\b[0-9a-f]{8}((-[0-9a-f]{4}){3}-[0-9a-f]{12})?\b": "ID",
    r"\b\d+\.\d+|\b\d+(?= ?(s|ms|MiB)\b)": "AMOUNT",
    r"\bprocess \d+": "process ID",
    r"[─-]{3,}": "---",
    rf"\b({re.escape(socket.gethostname())}|HOST|host1)\b": "HOST",
}
COMMAND_TIMEOUT = 30.0
READY = "@HOST ready"  # printed by a worker


@dataclass(frozen=True)
class Block:
    """A code block and the number of its first line."""

    line: int
    language: str
    text: str
    excuse: str


def blocks(page: Path) -> Iterator[Block]:
    """Yield the blocks of a page, in order."""
    text = page.read_text()
    for found in BLOCK.finditer(text):
        line = text.count("\n", 0, found.start("text"))
        yield Block(line, found["language"], found["text"], found["excuse"] or "")


def same_output(shown: str, printed: str) -> bool:
    """Return whether the output shown on a page matches the actual output."""
    pattern = ".*".join(re.escape(part.strip()) for part in _comparable(shown).split("..."))
    return re.fullmatch(pattern, _comparable(printed)) is not None


def _comparable(output: str) -> str:
    for pattern, name in VARYING.items():
        output = re.sub(pattern, name, output)
    return " ".join(output.split())


class Running:
    """A command that runs in its own pseudo-terminal, and its output."""

    def __init__(self, command: str, folder: Path, environ: Mapping[str, str]) -> None:
        self.command = command
        self._terminal, end = pty.openpty()
        self._process = subprocess.Popen(
            ["bash", "-c", f"exec {command}" if SERVER.match(command) else command],
            cwd=folder,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=end,
            stderr=end,
            start_new_session=True,
        )
        os.close(end)
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        while True:
            try:
                read = os.read(self._terminal, 65_536)
            except OSError:  # Linux raises EIO once the other end of the terminal is closed
                break
            self.output += read.decode(errors="replace")
        os.close(self._terminal)

    def wait_for(self, shown: str) -> None:
        """Wait for the output that the page shows. Threads print in any order, so parts between ``...`` match
        separately.
        """
        parts = [_comparable(part) for part in shown.split("...")]
        deadline = time.monotonic() + COMMAND_TIMEOUT
        while not all(part in _comparable(self.output) for part in parts):
            if time.monotonic() > deadline or self._process.poll() is not None:
                raise self.failure(shown)
            time.sleep(0.02)

    def end(self, signal_number: int | None = None) -> int:
        """Send the signal, if given, wait for the command and return its exit code. Kill it if it hangs."""
        if signal_number and self._process.poll() is None:
            self._process.send_signal(signal_number)
        try:
            code = self._process.wait(COMMAND_TIMEOUT)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            code = self._process.wait(COMMAND_TIMEOUT)
        self._reader.join(5.0)
        return code

    def failure(self, expected: str) -> AssertionError:
        return AssertionError(f"$ {self.command}\n--- expected ---\n{expected}\n--- printed ---\n{self.output}")


@dataclass
class Reader:
    """A reader who follows the instructions on a page. ``url_of`` returns the URL for each kind of server in URLS."""

    folder: Path
    url_of: Callable[[str], str]
    _servers: list[Running] = field(default_factory=list)
    _stale: bool = False  # files have changed since the servers were started

    @property
    def environ(self) -> dict[str, str]:
        ours = {name: value for name, value in os.environ.items() if not name.startswith(("GREENWORKER_", "PYTEST_"))}
        ours.pop("COLUMNS", None)  # xdist's processes inherit it from readline, and it would wrap piped output
        binaries = f"{Path(sys.executable).parent}:{ours['PATH']}"
        home = {"HOME": str(self.folder), "XDG_DATA_HOME": str(self.folder / "data")}
        terminal = {"TERM": "dumb", "NO_COLOR": "1"}
        # Otherwise a page's pytest would spend its time deleting the temporary folders of earlier test runs.
        return {**ours, "PATH": binaries, **home, **terminal, "PYTEST_DEBUG_TEMPROOT": str(self.folder)}

    def follow(self, page: Path) -> None:
        """Run every block of the page."""
        try:
            for block in blocks(page):
                try:
                    self._do(block)
                except AssertionError as error:
                    raise AssertionError(f"{page}:{block.line}: {error}") from None
        finally:
            self._stop_servers()

    def _do(self, block: Block) -> None:
        if block.excuse:
            return
        text = block.text
        if django.VERSION < (6,):
            text = re.sub(r"^.*# before Django 6: ", "", text, flags=re.MULTILINE)
        for kind, pattern in URLS.items():
            if pattern.search(text):
                text = pattern.sub(self.url_of(kind), text)
        if named := FILE.match(text):
            file = self.folder / named["name"]
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("a" if named["continued"] else "w") as written:
                written.write(text)
            self._stale = True
            return
        if block.language == "console":
            self._type_in(text)
            return
        self._restart_servers()
        script = self.folder / "block.txt"
        script.write_text(text)
        commands = {
            "python": "python -c 'import block' && rm block.py",
            "pycon": "python -m doctest -o ELLIPSIS -o NORMALIZE_WHITESPACE block.txt",
            "sh": "bash -e block.txt",
            "ini": "greenworker check-config -C block.txt",
        }
        assert block.language in commands, f"expected one of {', '.join(commands)}, console, got {block.language!r}"
        if block.language == "python":
            script.rename(self.folder / "block.py")
        run = Running(commands[block.language], self.folder, self.environ)
        if run.end() != 0:
            raise run.failure("exit code 0")

    def _type_in(self, text: str) -> None:
        """Run each command after a ``$``, and compare its output with the lines that follow it."""
        commands = re.findall(r"^\$ (.*(?:\\\n.*)*)\n((?:(?!\$ ).*\n)*)", text, re.M)
        assert commands, "expected a command after $"
        if any(SERVER.match(command) for command, _ in commands):
            self._stop_servers()
        for command, shown in commands:
            if SERVER.match(command):
                self._servers.append(Running(command, self.folder, self.environ))
                self._servers[-1].wait_for(shown or READY)
                continue
            self._restart_servers()
            run = Running(command, self.folder, self.environ)
            if run.end() != 0 or (shown and not same_output(shown, run.output)):
                raise run.failure(f"{shown}with exit code 0")

    def _restart_servers(self) -> None:
        """Restart the servers if their files may have changed."""
        if self._stale and self._servers:
            commands = [server.command for server in self._servers]
            self._stop_servers()
            self._servers = [Running(command, self.folder, self.environ) for command in commands]
            for server in self._servers:
                server.wait_for(READY)
        self._stale = False

    def _stop_servers(self) -> None:
        servers, self._servers, self._stale = self._servers, [], False
        codes = {server.command: server.end(signal.SIGQUIT) for server in servers}
        clean = {0, EXIT_PUT_BACK, -signal.SIGQUIT}  # SIGQUIT kills one that has just re-executed to reload
        assert {*codes.values()} <= clean, f"expected workers to exit cleanly, got exit codes {codes}"
