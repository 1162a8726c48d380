"""The contenders' environments: a folder each under .bench, made when it is first needed, of what is newest then.

Remove .bench to have newer ones. greenworker, and what stands for a floor, run in the repository's own .venv, where
greenworker has its extra "fast". So others have what makes them faster, too, where they use it by themselves.

``greenworker@COMMIT`` is greenworker as it was at that commit, with the packages of .venv in the same versions, so that
only its code makes a difference. ``NAME+conda`` has conda-forge's Python and OpenSSL, and needs micromamba.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Sequence
from functools import cache
from importlib.metadata import distributions, requires
from pathlib import Path

from tests.support.worker import REPOSITORY

OWN = "greenworker"
CONDA = "+conda"
FOLDER = REPOSITORY / ".bench"
DJANGO = ("django", "psycopg[binary]", "requests", "httpx")
# Not the extra "redis", which may refuse the version in .venv
FOR_COMMITS = ("packaging", "redis", "django-tasks", "aiohttp", "geventhttpclient", *DJANGO)
WITH_OPENAI = f"{OWN}-openai"  # Celery runs there too, so that both workers load the same packages
WITH_LANGGRAPH = f"{OWN}-langgraph"  # likewise
REQUIREMENTS = {
    "ardiq": ("ardiq",),
    "arq": ("arq", "httpx"),
    "celery": ("celery[redis]", "gevent"),
    "celery-eventlet": ("celery[redis]", "eventlet"),
    "celery-django": ("celery[redis]", "gevent", "psycopg-pool", *DJANGO),
    "django-tasks-db": ("django-tasks-db[compat]", "psycopg[binary]"),
    "dramatiq": ("dramatiq[gevent,rabbitmq,redis]", "requests", "geventhttpclient"),
    "huey": ("huey", "gevent", "redis"),
    "pgqueuer": ("pgqueuer[asyncpg]", "uvloop"),
    "procrastinate": ("procrastinate", "psycopg[binary]"),
    "repid": ("repid[amqp]", "typing_extensions", "uvloop", "kombu"),  # kombu only declares its queue
    "rq": ("rq",),
    "saq": ("saq[redis,hiredis]", "typing_extensions"),
    "taskiq": ("taskiq", "taskiq-aio-pika", "taskiq-redis", "uvloop", "httpx", "aiohttp"),
}
INSTALL_TIMEOUT = 600.0
_VERSION = "import sys; from importlib.metadata import version; print(version(sys.argv[1]))"


@cache
def programs(name: str) -> Path:
    """The folder of programs of an environment, which is made if it is not there. Raises RuntimeError if that fails."""
    if name == OWN:
        return Path(sys.executable).parent
    folder, source = FOLDER / name, _source(name)
    ours = ("--editable", f"{workplace(name)}[celery]", *FOR_COMMITS)
    if name == WITH_OPENAI:
        ours += ("openai",)
    elif name == WITH_LANGGRAPH:
        ours += ("langgraph", "langchain-openai")
    requirements = ours if name.startswith(OWN) else REQUIREMENTS[name.removesuffix(CONDA)]
    made, wanted = folder / "made", " ".join(requirements)  # the file says what was installed
    if name.startswith(OWN) and source is None:  # this checkout's own requirements may change too
        wanted += " ".join(["", *(requires(OWN) or ())])
    if not made.exists() or made.read_text() != wanted:
        _make_with_conda(folder) if name.endswith(CONDA) else venv.create(folder, clear=True, with_pip=True)
        if source is not None:
            requirements = (*requirements, "--constraint", str(_take_out(name, source)))
        _run([folder / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check", *requirements])
        made.write_text(wanted)
    if source is not None:
        _link_newer_apps(source)
    return folder / "bin"


def workplace(name: str) -> Path:
    """The folder in which the commands of an environment run, and which has the modules that they import."""
    return _source(name) or REPOSITORY


@cache
def version(name: str, package: str) -> str:
    """The version of a package in the environment of that name. Between releases, ours ends in ``+COMMIT``."""
    installed = _run([programs(name) / "python", "-c", _VERSION, package]).strip()
    is_this_checkout = package == OWN and "@" not in name
    if is_this_checkout and "\n## Unreleased\n" in (REPOSITORY / "CHANGELOG.md").read_text():
        return f"{installed}+{find_commit('HEAD') or 'unreleased'}"
    return installed


@cache
def openssl(name: str) -> str:
    """The version of the OpenSSL that Python uses in the environment of that name."""
    return _run([programs(name) / "python", "-c", "import ssl; print(ssl.OPENSSL_VERSION)"]).split()[1]


def find_commit(name: str) -> str:
    """The short hash of the commit that git knows by this name; empty if there is none."""
    command = ["git", "-C", REPOSITORY, "rev-parse", "--quiet", "--short=10", "--verify", f"{name}^{{commit}}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=10.0, check=False).stdout.strip()


def _make_with_conda(folder: Path) -> None:
    if not shutil.which("micromamba"):
        raise RuntimeError("expected micromamba on PATH, to install conda-forge's Python: https://mamba.readthedocs.io")
    shutil.rmtree(folder, ignore_errors=True)
    python = f"python={sys.version_info.major}.{sys.version_info.minor}"
    _run(["micromamba", "create", "--yes", "--prefix", folder, "--channel", "conda-forge", python, "pip"])


def _source(name: str) -> Path | None:
    """Where the files of an older commit are, if the environment is for one."""
    return FOLDER / name / "source" if "@" in name else None


def _take_out(name: str, source: Path) -> Path:
    """Write the files of the commit into ``source``; returns a file with the versions of the packages in .venv.

    It is no git worktree, which the repository would have to forget when .bench is removed.
    """
    source.mkdir()
    archive = source.with_suffix(".tar")
    _run(["git", "-C", REPOSITORY, "archive", "--output", archive, name.removesuffix(CONDA).partition("@")[2]])
    _run(["tar", "--extract", "--file", archive, "--directory", source])
    versions = source.with_suffix(".versions")
    versions.write_text(
        "".join(f"{each.name}=={each.version}\n" for each in distributions() if each.name.lower() != OWN)
    )
    return versions


def _link_newer_apps(source: Path) -> None:
    """Give an older commit the apps that were added since, so that it can be measured in their cells."""
    for app in (REPOSITORY / "benchmarks" / "apps").iterdir():
        link = source / app.relative_to(REPOSITORY)
        if not os.path.lexists(link):
            link.symlink_to(app)


def _run(command: Sequence[str | Path]) -> str:
    """What a command prints. Raises RuntimeError with its error if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_TIMEOUT, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))} failed: {done.stderr.strip()}")
    return done.stdout
