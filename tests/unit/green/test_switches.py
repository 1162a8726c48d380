"""The shared trace function of greenlet switches."""

import greenlet
import pytest

from greenworker.green.switches import Switches


@pytest.fixture
def heard():
    before = greenlet.gettrace()
    yield []
    greenlet.settrace(before)


def switch_there_and_back():
    greenlet.greenlet(lambda: None).switch()


def test_listeners_run_in_order_and_a_profiler_stays(heard):
    def profiler(event, greenlets):
        heard.append("profiler")

    listeners = {name: lambda left, entered, name=name: heard.append(name) for name in ("second", "first")}
    greenlet.settrace(profiler)
    switches = Switches()
    switches.add(listeners["first"])
    switches.add(listeners["second"])
    switch_there_and_back()
    assert heard == ["first", "second", "profiler"] * 2
    for listener in listeners.values():
        switches.remove(listener)
    assert greenlet.gettrace() is profiler


@pytest.mark.parametrize("calls_ours", [True, False])
def test_a_later_profiler_neither_silences_nor_repeats_a_listener(heard, calls_ours):
    switches = Switches()
    switches.add(lambda left, entered: heard.append("old"))
    ours = greenlet.settrace(lambda event, greenlets: calls_ours and ours(event, greenlets))
    switches.add(lambda left, entered: heard.append("new"))
    switch_there_and_back()
    assert heard == ["old", "new"] * 2
