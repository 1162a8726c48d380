"""Which setting gives a task its isolation."""

from pathlib import Path

import pytest

from greenworker import App
from greenworker.isolation.modes import isolation_modes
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
