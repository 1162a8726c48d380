"""A program that loads a project as its web process does, without a service's settings, and prints what it finds.

It takes a command's flags ``-A``, ``--workdir`` and ``--worker-environment-file``. See ``senders`` for its callers.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from greenworker.app.app import App
from greenworker.broker.sqlite.store import QueueStore
from greenworker.cli.environment import enter_environment
from greenworker.cli.project import app_name, default_queue_in_use, load_project
from greenworker.cli.senders import DOTENV, MARKER, SenderView
from greenworker.errors import GreenworkerError
from greenworker.settings.ini import read_files, read_ini
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings
from greenworker.settings.state import has_shared_broker
from greenworker.settings.urls import database_path


def main() -> int:
    """Print a SenderView as JSON after MARKER, or an error on stderr. Return the exit code."""
    parser = new_parser()
    parser.add_argument("--ping", type=float, metavar="SECONDS")
    flags = parser.parse_args()
    try:
        enter_project(flags)
        view = _look(flags.app, flags.ping)
    except (GreenworkerError, OSError) as exc:
        print(exc, file=sys.stderr)
        return 1
    print(f"\n{MARKER}{json.dumps(asdict(view))}", flush=True)
    return 0


def new_parser() -> argparse.ArgumentParser:
    """Return a parser for the flags of ``senders.probe_arguments``."""
    parser = argparse.ArgumentParser()
    parser.add_argument("-A", dest="app", default="")
    parser.add_argument("--workdir", required=True)
    parser.add_argument("--worker-environment-file")
    return parser


def enter_project(flags: argparse.Namespace) -> None:
    """Take the project's variables and directory. This may start the process again."""
    enter_environment(sys.argv[1:])
    os.chdir(flags.workdir)


def load_as_sender(name: str) -> App:
    """Import the project, and give it none of the service's settings."""
    return load_project(app_name(_plain_settings(name)))


def _plain_settings(name: str) -> Settings:
    return load_settings(overrides={("worker", "app"): name}, environ={})


def _look(name: str, ping_timeout: float | None) -> SenderView:
    opened: set[str] = set()

    def note_open(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and str(arguments[0]).endswith(DOTENV):
            opened.add(os.path.realpath(str(arguments[0])))

    sys.addaudithook(note_open)
    plain = _plain_settings(name)
    app = load_as_sender(name)
    is_celery = hasattr(app, "celery")
    settings = app.use_settings(plain) if is_celery else app.settings  # Celery's senders read none of our settings
    config = os.path.abspath(app.config_file) if app.config_file else None  # noqa: PTH100 - it removes ".."
    documents = [read_ini(file.text or "") for file in read_files([config] if config else [], {})]
    return SenderView(
        broker=list(settings.broker.url),
        has_no_broker=has_shared_broker(settings),
        waiting=_count_messages(database_path(settings.broker.url[0])) if has_shared_broker(settings) else 0,
        default_queue=default_queue_in_use(app),
        project_file=None if is_celery or app.checkout is None else app.checkout.path,
        config_file=config,
        config_sections=[header for each in documents for _, header in each.sections],
        config_keys=[f"{entry.section}.{entry.key}" for each in documents for entry in each.entries],
        reads_dotenv=os.path.realpath(DOTENV) in opened,
        has_django_tasks=type(app).__module__ == "greenworker.django.app",  # Importing that would need Django.
        nodes=[] if ping_timeout is None else _ping(app, ping_timeout),
    )


def _count_messages(path: Path) -> int:
    with suppress(GreenworkerError), closing(QueueStore(path)) as store:  # usually, there is no such file
        return int(store.read("SELECT count(*) FROM messages")[0][0])
    return 0


def _ping(app: App, timeout: float) -> list[str]:
    with suppress(GreenworkerError):  # the caller reports that no worker is reached there
        return [node for reply in app.control.ping(timeout=timeout) for node in reply]
    return []


if __name__ == "__main__":
    sys.exit(main())
