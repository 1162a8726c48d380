"""Each ``pip install 'greenworker[EXTRA]'`` installs all that the extra needs."""

from __future__ import annotations

import configparser
import re
from importlib import metadata

from tests.support.worker import REPOSITORY


def names(lines: list[str]) -> set[str]:
    return {re.split(r"[^\w.-]", line.strip(), maxsplit=1)[0].lower() for line in lines if line.strip()}


def test_redis_extra_covers_kombu_redis_requirements() -> None:
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    ours = names(setup["options.extras_require"]["redis"].splitlines())
    kombus = names([line for line in metadata.requires("kombu") or [] if re.search(r"extra == .redis.$", line)])
    assert "redis" in kombus
    assert kombus <= ours
