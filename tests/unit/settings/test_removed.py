"""What has been removed from the settings is refused, with what to write instead."""

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from greenworker.settings.command_line import unknown_text

NUMBER = "expected a number, because the worker does not search for one. Set the number of tasks at once"


@pytest.mark.parametrize(
    ("ini", "environ", "advice"),
    [
        ("[worker]\nconcurrency = auto", {}, f"shop.ini:2: bad value 'auto' for [worker] concurrency: {NUMBER}"),
        ("[worker mail]\nconcurrency = Auto", {}, NUMBER),
        ("", {"GREENWORKER_WORKER_CONCURRENCY": "auto"}, NUMBER),
        ("[worker]\nmin_concurrency = 8", {}, "set children to the number that you had here"),
        ("", {"GREENWORKER_WORKER_MIN_CONCURRENCY": "8"}, "set children to the number that you had here"),
        ("[worker]\nwatch_shared_state = no", {}, "the worker examines no tasks. Delete it"),
        ("[task shop.*]\nbegins_green = yes", {}, "it is now called thread_safe"),
        ("", {"GREENWORKER_TASK_BEGINS_GREEN": "yes"}, "it is now called thread_safe"),
        ("[task]\nisolation = auto", {}, "Leave it out to let the kind of project decide"),
    ],
)
def test_a_file_or_a_variable_is_refused_even_if_a_flag_overrides_it(tmp_path, ini, environ, advice):
    (tmp_path / "shop.ini").write_text(ini)
    flags = {("worker", "concurrency"): "50"}
    with pytest.raises(SettingsError) as caught:
        load_settings(overrides=flags, config_files=[tmp_path / "shop.ini"], environ=environ)
    (problem,) = caught.value.problems
    assert advice in problem


def test_a_flag_gets_the_advice_and_no_similar_name():
    text = unknown_text(["--min-concurrency", "8"], ["--concurrency"])
    assert text.startswith("unknown option --min-concurrency: it has been removed. Set concurrency")
