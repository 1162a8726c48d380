"""The manual's examples run as written (see ``tests/support/repository/manual.py``), and its links are valid."""

from __future__ import annotations

import functools
import importlib
import re
import shlex
import shutil
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from greenworker.app.options import TaskOptions
from greenworker.cli import main
from greenworker.control.command_table import COMMANDS
from greenworker.settings.command_line import WORDS
from greenworker.settings.table import find_row
from tests.conftest import new_broker_url
from tests.support.repository.manual import REPOSITORY, Reader, blocks
from tests.support.repository.released import RELEASES, files_of, released
from tests.support.servers.rabbitmq import free_port

PAGES = [
    *(REPOSITORY / f"{name}.md" for name in ("README", "CONTRIBUTING", "MAINTAINING")),
    *sorted((REPOSITORY / "docs").rglob("*.md")),
]
WITH_CODE = [page for page in PAGES if not all(block.excuse for block in blocks(page))]
# The last release's pages whose examples have changed, each with words of its upgrade step
UPGRADE_STEPS = {
    "docs/explanation/isolation.md": "`concurrency = auto`",
    "docs/getting-started/from-celery.md": "`concurrency = auto`",
}
# Upgrade steps that touch many pages: words of the step, the old text, and what replaces it. Expecting all those pages
# to fail would leave the rest of their examples untested.
UPGRADE_EDITS = [("The node is `celery@HOST`", "greenworker@HOST", "...@HOST")]


def page_id(page: Path) -> str:
    """Return the id of a page's tests, such as ``how-to/retries``: two folders can have pages of the same name."""
    return str(page.relative_to(REPOSITORY).with_suffix("")).removeprefix("docs/")


class Answering(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def web_url() -> Iterator[str]:
    """A stub for the web services that the examples call."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Answering)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


@pytest.mark.quick_cases("getting-started/first-tasks", "getting-started/from-celery")
@pytest.mark.parametrize("page", WITH_CODE, ids=page_id)
def test_examples_on_page_run(page: Path, tmp_path: Path, web_url: str, request: pytest.FixtureRequest) -> None:
    follow(page, REPOSITORY, tmp_path, web_url, request)


@pytest.mark.packages
@pytest.mark.parametrize("name", [name for name in files_of(RELEASES[-1], "README.md", "docs") if name.endswith(".md")])
def test_examples_of_the_last_release_run(name: str, tmp_path: Path, web_url: str, request) -> None:
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    root = released(RELEASES[-1], tmp_path, "README.md", "docs", "examples")
    page = root / name
    for step, old, new in UPGRADE_EDITS:
        assert step in changelog
        page.write_text(page.read_text().replace(old, new))
    if step := UPGRADE_STEPS.get(name):
        assert step in changelog
        request.applymarker(pytest.mark.xfail(reason=step, raises=AssertionError, strict=True))
    follow(page, root, tmp_path, web_url, request)


def follow(page: Path, root: Path, tmp_path: Path, web_url: str, request: pytest.FixtureRequest) -> None:
    """Run them in a copy of the repository, in a copy of ``examples`` if the page says so, or in an empty folder."""

    @functools.cache
    def url_of(kind: str) -> str:
        ours = {"web": lambda: web_url, "port": lambda: str(free_port())}
        return ours[kind]() if kind in ours else new_broker_url(kind, tmp_path, request)

    with tempfile.TemporaryDirectory(prefix="shop-") as name:  # long paths would not fit in terminal tables
        folder = Path(name)
        if page.parent == root:
            shutil.copytree(root / "examples", folder / "examples")
        elif "in the folder `examples`" in page.read_text():
            shutil.copytree(root / "examples", folder, dirs_exist_ok=True)
        Reader(folder, url_of).follow(page)


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_links_and_settings_on_page_exist(page: Path) -> None:
    """Link targets include headings."""
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    for link in re.findall(r"\]\((?!https?:)([^)]+)\)", text):
        name, _, heading = link.partition("#")
        target = page.parent / name if name else page
        assert target.exists(), link
        headings = re.findall(r"^#+ (.+)$", target.read_text(), re.MULTILINE) if heading else []
        assert not heading or heading in {re.sub(r"[^\w-]", "", each.lower().replace(" ", "-")) for each in headings}, (
            link
        )
    for section, key in re.findall(r"`\[((?!section)\w+)\] (\w+)", text):
        assert find_row(section, key), f"[{section}] {key}"


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_inline_commands_on_page_parse(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    for command in re.findall(r"`greenworker ([^`]+)`", text):
        name, *arguments = shlex.split(command)
        try:
            given = main.parse(name, importlib.import_module(main.COMMANDS[name]), arguments)
        except SystemExit as exc:
            assert exc.code == 0, command  # --help
        else:
            if name in {"inspect", "control"}:
                assert all(word in COMMANDS for word in getattr(given, WORDS)[:1]), command


def test_pages_referenced_in_code_exist() -> None:
    files = [path for name in ("greenworker", "conf", "scripts", "systemd") for path in (REPOSITORY / name).rglob("*")]
    texts = [path.read_text(errors="replace") for path in files if path.is_file() and path.suffix != ".pyc"]
    named = {name for text in texts for name in re.findall(r"\bdocs/[\w/-]+\.\w+", text)}
    assert named and {name for name in named if not (REPOSITORY / name).exists()} == set()


def test_every_task_option_is_documented() -> None:
    text = (REPOSITORY / "docs" / "reference" / "task-options.md").read_text()
    assert {name for name in TaskOptions.__annotations__ if f"`{name}`" not in text} == set()
