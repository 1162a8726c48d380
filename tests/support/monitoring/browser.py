"""A headless Chromium, driven by the DevTools protocol over two pipes. It needs no third-party package."""

from __future__ import annotations

import base64
import fcntl
import json
import os
import select
import shutil
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from tests.support.polling import wait_until

PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
# The browser must not contact anything outside this machine.
FLAGS = (
    *("--headless", "--remote-debugging-pipe", "--no-first-run", "--disable-gpu", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"),
    *(["--no-sandbox"] if os.geteuid() == 0 else []),  # the sandbox does not start as root
)
ANSWER_TIMEOUT = 20.0
MAX_HEIGHT = 5_000  # pixels; enough to render any page completely


def missing() -> str | None:
    """Return why no browser is available, or None."""
    return None if any(map(shutil.which, PROGRAMS)) else f"none of {', '.join(PROGRAMS)} is installed"


class NavigatedError(AssertionError):
    """The page was replaced during a call."""


class Browser:
    """One tab. ``errors`` collects console errors, including Content Security Policy violations."""

    def __init__(self, folder: Path) -> None:
        program = next(filter(None, map(shutil.which, PROGRAMS)))
        (theirs, self._to), (self._from, back) = os.pipe(), os.pipe()
        # Chromium reads from fd 3 and writes to fd 4. The shell redirects one after the other, so start from higher
        # fds.
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (theirs, back)]
        move = f'exec "$@" 3<&{ends[0]} 4>&{ends[1]}'
        self._process = subprocess.Popen(
            ["bash", "-c", move, "bash", program, *FLAGS, f"--user-data-dir={folder}"],
            pass_fds=ends,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for end in (theirs, back, *ends):
            os.close(end)
        self._received = b""
        self._calls = 0
        self._session: str | None = None
        self.errors: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in "Page", "Runtime", "Log":
            self.call(f"{domain}.enable")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._session = None
        self.call("Browser.close")
        try:
            self._process.wait(10.0)
        finally:
            self._process.kill()
        os.close(self._to)
        os.close(self._from)

    def open(self, url: str) -> None:
        """Go to ``url``, and wait until its scripts have run."""
        self.call("Page.navigate", url=url)
        self.wait_for("document.readyState === 'complete'")

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression, awaiting it if it is a promise."""
        answer = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def wait_for(self, expression: str, timeout: float = 20.0) -> Any:
        """Wait until an expression is truthy, and return its value."""
        found: list[Any] = []

        def is_true() -> bool:
            try:
                found.append(self.evaluate(expression))
            except NavigatedError:  # ask the next page
                return False
            return bool(found[-1])

        wait_until(is_true, timeout, expression, lambda: self.evaluate("document.body.innerText"))
        return found[-1]

    def press(self, key: str) -> None:
        """Press a key such as Tab, Enter or Escape."""
        code = {"Tab": 9, "Enter": 13, "Escape": 27}[key]
        text = {"text": "\r"} if key == "Enter" else {}
        for kind in "keyDown", "keyUp":
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, **text)

    def click_at(self, x: float, y: float, count: int = 1) -> None:
        """Move the mouse there and click. ``count`` is 2 for the second click of a double click."""
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)
        for kind in "mousePressed", "mouseReleased":
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=count)

    def resize(self, width: int, height: int) -> None:
        """Set the window size, in pixels."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def picture(self, path: Path, width: int, scheme: str) -> None:
        """Save a screenshot of the whole page. ``scheme`` is light or dark."""
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self.resize(width, MAX_HEIGHT)
        self.resize(width, self.evaluate("document.body.offsetHeight"))
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def call(self, method: str, **parameters: Any) -> Mapping[str, Any]:
        """Call a method of the protocol, and return its result."""
        self._calls += 1
        command = {"id": self._calls, "method": method, "params": parameters}
        if self._session is not None:
            command["sessionId"] = self._session
        os.write(self._to, json.dumps(command).encode() + b"\0")
        deadline = time.monotonic() + ANSWER_TIMEOUT
        while (message := self._read(deadline)).get("id") != self._calls:
            self._note(message)
        if "target navigated" in message.get("error", {}).get("message", ""):
            raise NavigatedError(method)
        assert "error" not in message, (method, message["error"])
        return dict(message["result"])

    def _read(self, deadline: float) -> dict[str, Any]:
        while b"\0" not in self._received:
            ready, _, _ = select.select([self._from], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"the browser has not answered within {ANSWER_TIMEOUT:g} s"
            received = os.read(self._from, 1 << 20)
            assert received, f"the browser has ended: {self._process.wait(5.0)}"
            self._received += received
        message, _, self._received = self._received.partition(b"\0")
        return dict(json.loads(message))

    def _note(self, event: Mapping[str, Any]) -> None:
        params = event.get("params", {})
        match event.get("method"):
            case "Runtime.exceptionThrown":
                self.errors.append(str(params["exceptionDetails"]))
            case "Runtime.consoleAPICalled" if params["type"] in ("error", "assert"):
                self.errors.append(str(params["args"]))
            case "Log.entryAdded" if params["entry"]["level"] == "error":
                self.errors.append(f"{params['entry']['text']} {params['entry'].get('url', '')}")
