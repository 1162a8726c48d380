"""The FastAPI example in a browser, with uvicorn and a worker on the embedded broker."""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import click, text_of
from tests.support.worker import REPOSITORY, Worker, environment


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    skip_or_fail(request, browser_support.missing())
    shutil.copytree(REPOSITORY / "examples" / "stories", tmp_path / "stories")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "stories.web:api", "--fd", str(listener.fileno())]
        server = subprocess.Popen(command, cwd=tmp_path, env=environment(tmp_path, {}), pass_fds=[listener.fileno()])
        try:
            with Worker(tmp_path, app="stories.tasks"):
                yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            server.kill()
            server.wait(10.0)


@pytest.mark.full
def test_story_is_streamed_cancelled_and_finished(url: str, tmp_path: Path) -> None:
    with Browser(tmp_path / "browser") as browser:
        browser.open(url)
        browser.evaluate("document.getElementById('words').value = 1000")
        click(browser, "Start")
        browser.wait_for(f"{text_of('story')}.startsWith('Once there')")
        assert 0 < browser.evaluate("document.getElementById('bar').value") < 1
        click(browser, "Cancel")
        browser.wait_for(f"{text_of('state')} === 'REVOKED'")

        browser.evaluate("document.getElementById('words').value = 3")
        click(browser, "Start")
        browser.wait_for(f"{text_of('state')} === 'SUCCESS'")
        assert browser.evaluate(text_of("story")) == "Once there was"
        assert browser.errors == []
