"""Which setting gives a task its isolation."""

from pathlib import Path

import pytest
from greenworker.isolation.placement.modes import isolation_modes

from greenworker import App
from greenworker.settings import load_settings


def test_a_section_overrides_the_option_which_overrides_the_default(tmp_path: Path) -> None:
    (tmp_path / "shop.ini").write_text("[task]\nisolation = auto\n[task reports.*]\nisolation = process\n")
    settings = load_settings(config_files=[tmp_path / "shop.ini"], environ={"STATE_DIRECTORY": str(tmp_path)})
    app = App("shop", settings=settings, set_as_current=False)
    for name, options in {"plain": {}, "own": {"isolation": "green"}, "reports.pdf": {"isolation": "green"}}.items():
        app.task(name=name, **options)(lambda: None)
    assert isolation_modes(app).items() >= {"plain": "auto", "own": "green", "reports.pdf": "process"}.items()
    with pytest.raises(ValueError, match="task typo, isolation: expected auto, green, process; got 'fork'"):
        app.task(name="typo", isolation="fork")(lambda: None)


@pytest.mark.parametrize("place", ["a.b, c.d", "shop.*", "shop/tasks.py:12", "api.headers['Token'] at /srv/api.py:58"])
def test_shared_place_that_no_finding_could_match_is_a_warning(tmp_path: Path, place: str) -> None:
    path = tmp_path / "shop.ini"
    path.write_text(valid := "[worker]\nshared_places =\n  api.table['a, *']\n  chdir()\n")
    assert load_settings(config_files=[path], environ={}).worker.shared_places == ("api.table['a, *']", "chdir()")
    path.write_text(f"{valid}  {place}\n")
    (warning,) = load_settings(config_files=[path], environ={}).warnings
    assert warning.text.startswith(f"{place} in shared_places ({path}")
    assert "one place on each line" in warning.fix
