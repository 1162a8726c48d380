"""A real worker process for integration tests: ``python -m greenworker worker``, its INI file, output and exit code.

    with Worker(tmp_path, ini={"broker": {"url": url}}, files={"shop.py": SHOP}, app="shop:app") as worker:
        ...
        assert worker.stop() == 0

Everything that waits has a timeout, and every failure shows what the worker printed.
"""

from __future__ import annotations

import io
import os
import re
import signal
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Self
from unittest import mock

REPOSITORY = Path(__file__).resolve().parents[2]
READY = r"\bready\b"
# For the tests of how each green pool sends the process signals and applies time limits, which -P alone turns off
AS_IN_PREFORK = ("--worker-process-signals", "--task-enforce-time-limits")
Ini = Mapping[str, Mapping[str, object]]


def write_ini(path: Path, ini: Ini) -> Path:
    """Write ``{section: {key: value}}`` as an INI file and return its path."""
    lines = []
    for section, values in ini.items():
        lines += [f"[{section}]", *(f"{key} = {value}" for key, value in values.items()), ""]
    path.write_text("\n".join(lines))
    return path


def environment(folder: Path, extra: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a command: modules and state in ``folder``, and none of the machine's settings."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("GREENWORKER_")}
    return {
        **inherited,
        "PYTHONPATH": os.pathsep.join([str(folder), str(REPOSITORY)]),
        "PYTHONUNBUFFERED": "1",
        "PYTHONFAULTHANDLER": "1",
        "STATE_DIRECTORY": str(folder / "state"),
        **extra,
    }


def run(folder: Path, *arguments: str, timeout: float = 90.0) -> subprocess.CompletedProcess[str]:
    """Run a ``greenworker`` command to completion in ``folder``, and return its exit code and output."""
    return subprocess.run(
        [sys.executable, "-m", "greenworker", *arguments],
        cwd=folder,
        env=environment(folder, {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )


def run_in_process(folder: Path, *arguments: str) -> tuple[int, str]:
    """Return the exit code and output of a command that imports no project, without the cost of a process."""
    from greenworker.cli import main

    variables = mock.patch.dict(os.environ, STATE_DIRECTORY=str(folder / "state"))
    with variables, redirect_stdout(io.StringIO()) as output:
        return main.run(arguments), output.getvalue()


def imported_ini(folder: Path, app: str, environ: Mapping[str, str]) -> Path:
    """Convert a Celery project's settings with ``print-config --import``, and return the path of the INI file."""
    file = folder / "imported.ini"
    with file.open("w") as output:
        command = [sys.executable, "-m", "greenworker", "print-config", "--import", "-A", app]
        subprocess.run(command, stdout=output, env={**environment(folder, {}), **environ}, check=True, timeout=30.0)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    return file


class Worker:
    """A worker in its own process group. ``folder`` is its working directory and contains its state folder.

    ``files`` maps relative paths to sources, which are written there so that the app can be imported. Workers with
    different names can share a folder, and with it the embedded broker. If ``named`` is false, ``name`` only names the
    INI file and the worker picks its own node name. ``launcher`` is a command that runs the worker's. As in
    CeleryWorker, the log has the level INFO, so that tests can follow it. ``log_level=None`` leaves the default.
    """

    def __init__(
        self,
        folder: Path,
        *,
        app: str | None = None,
        ini: Ini | None = None,
        files: Mapping[str, str] | None = None,
        arguments: Sequence[str] = (),
        environ: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
        name: str = "worker",
        named: bool = True,
        start_timeout: float = 45.0,
        log_level: str | None = "INFO",
    ) -> None:
        self.folder = folder
        self.name = name
        self._start_timeout = start_timeout
        self._environ = environment(folder, environ or {})
        if log_level is not None and "level" not in (ini or {}).get("log", {}):
            self._environ.setdefault("GREENWORKER_LOG_LEVEL", log_level)
        for relative, source in (files or {}).items():
            path = folder / relative
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(source)
        (folder / "state").mkdir(parents=True, exist_ok=True)
        config = write_ini(folder / f"{name}.ini", ini or {})
        self._command = [*launcher, sys.executable, "-m", "greenworker", "worker", "-C", str(config)]
        self._command += [*(["-n", f"{name}@%h"] if named else []), *(["-A", app] if app else []), *arguments]
        self._process: subprocess.Popen[str] | None = None
        self._reader: threading.Thread | None = None
        self._lines: list[str] = []  # written by the reader thread, under _changed
        self._changed = threading.Condition()
        self._ended = False  # the reader has reached the end of the output

    # -- lifecycle

    def launch(self) -> None:
        """Start the process without waiting for it to be ready."""
        self._lines, self._ended = [], False
        self._process = subprocess.Popen(
            self._command,
            cwd=self.folder,
            env=self._environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, name=f"output of {self.name}", daemon=True)
        self._reader.start()

    def start(self) -> Self:
        """Start the process and wait for its ``ready`` line."""
        self.launch()
        try:
            self.wait_for_line(READY, self._start_timeout)
        except BaseException:
            self.kill()
            raise
        return self

    def send(self, signum: signal.Signals) -> None:
        """Send a signal to the worker's process, not to its group."""
        self._running().send_signal(signum)

    def stop(self, signum: signal.Signals = signal.SIGTERM, timeout: float = 30.0) -> int:
        """Send the signal, wait, and return the exit code, which is negative if a signal killed the process."""
        self.send(signum)
        return self.wait(timeout)

    def wait(self, timeout: float = 30.0) -> int:
        """Wait for the process to exit, and return its exit code."""
        process = self._running()
        try:
            code = process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGABRT)  # makes faulthandler print where it hangs
            self._join(5.0)
            self.kill()
            raise self._failure(f"did not exit within {timeout:g} s") from None
        self._join(5.0)
        return code

    def kill(self) -> None:
        """Send SIGKILL to the whole process group. Idempotent."""
        if self._process is None:
            return
        try:
            os.killpg(self._process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass  # the whole group has exited
        self._process.wait(10.0)
        self._join(5.0)

    # -- inspection

    @property
    def pid(self) -> int:
        return self._running().pid

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def output(self) -> str:
        """Standard output and standard error so far, interleaved."""
        with self._changed:
            return "".join(self._lines)

    @property
    def rss_bytes(self) -> int:
        """Resident memory of the process."""
        return self._memory("VmRSS")

    @property
    def peak_rss_bytes(self) -> int:
        """Peak resident memory of the process."""
        return self._memory("VmHWM")

    def wait_for_line(self, pattern: str, timeout: float = 30.0, *, count: int = 1) -> str:
        """Wait until ``count`` lines match the regular expression, and return the last of them."""
        deadline = time.monotonic() + timeout
        expression = re.compile(pattern)
        with self._changed:
            while True:
                found = [line for line in self._lines if expression.search(line)]
                if len(found) >= count:
                    return found[count - 1].rstrip("\n")
                remaining = deadline - time.monotonic()
                if self._ended or remaining <= 0:
                    break
                self._changed.wait(remaining)
        why = "ended" if self._ended else f"ran for {timeout:g} s"
        raise self._failure(f"{why}, and {len(found)} lines, not {count}, matched {pattern!r}")

    def __enter__(self) -> Self:
        return self if self.alive else self.start()

    def __exit__(self, kind: type[BaseException] | None, *exc_info: object) -> None:
        if kind is not None:
            print(f"--- {self.name} printed ---\n{self.output}", file=sys.stderr)  # pytest shows it with the failure
            self.kill()
        elif self.alive:
            self.stop()

    # -- internals

    def _running(self) -> subprocess.Popen[str]:
        if self._process is None:
            raise RuntimeError(f"{self.name} was not started")
        return self._process

    def _memory(self, field: str) -> int:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(rf"^{field}:\s+(\d+) kB", status, re.MULTILINE)[1]) * 1024  # type: ignore[index]

    def _read(self) -> None:
        output = self._running().stdout
        assert output is not None
        with output:
            for line in output:
                with self._changed:
                    self._lines.append(line)
                    self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def _join(self, timeout: float) -> None:
        if self._reader is not None:
            self._reader.join(timeout)

    def _failure(self, what: str) -> AssertionError:
        code = self._process.poll() if self._process else None
        state = "still running" if code is None else f"exit code {code}"
        return AssertionError(
            f"{self.name} {what} ({state}).\n$ {' '.join(self._command)}\n--- it printed ---\n{self.output}"
        )
