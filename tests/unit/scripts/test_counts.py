"""scripts/lib/counts fails when the number of settings or of patches is not the recorded one."""

from greenworker.base.catalog import guard
from greenworker.settings import table
from scripts.lib import counts


def test_one_more_setting_fails(monkeypatch, capsys):
    monkeypatch.setattr(counts, "RECORDED", counts.count())
    assert counts.main() == 0
    monkeypatch.setattr(table, "NAMED_ROWS", (*table.NAMED_ROWS, table.ROWS[0]))
    assert counts.main() == 1
    assert "settings keys" in capsys.readouterr().out


def test_each_attribute_of_a_new_patch_counts(monkeypatch):
    before = counts.count()[counts.PATCHES]
    row = next(iter(guard.ROWS.values()))._replace(patches={"json": "loads dumps"})
    monkeypatch.setitem(guard.ROWS, "new", row)
    assert counts.count()[counts.PATCHES] == before + 2


def test_a_count_that_has_fallen_must_be_recorded():
    [sentence] = counts.differences({"keys": 4, "patches": 7}, {"keys": 5, "patches": 7})
    assert sentence == "Expected 5 keys, found 4. Lower the number in scripts/lib/counts.py."
