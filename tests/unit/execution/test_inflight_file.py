"""The in-flight file reuses its blocks, and another process reads exactly the entries that are left."""

from __future__ import annotations

import random
import shutil

from greenworker.execution.inflight import STARTED, InflightFile


def test_reused_blocks_hold_the_latest_entries(tmp_path):
    chance = random.Random(1)
    file = InflightFile.create(tmp_path, "shop")
    entries = {}
    for number in range(500):
        value = (number, "x" * chance.randrange(4_000))
        entries[value] = file.add(STARTED, value)
        if len(entries) > 10:
            entries.pop(chance.choice(list(entries))).remove()

    [path] = tmp_path.iterdir()
    assert path.stat().st_size < 200_000
    left = InflightFile(shutil.copy(path, tmp_path / "copy.dead.inflight"))
    assert sorted(value for _, _, value in left.entries()) == sorted(entries)
