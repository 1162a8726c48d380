"""The order in which the calls to one host start."""

from greenworker.broker.limits.calls.line import HostCall, Line
from greenworker.broker.limits.rate_limits import TokenBucket


def arrive(line: Line, number: int, *enclosing: HostCall) -> HostCall:
    call = HostCall(None, number, "shop.test:443", "shop.sync", line, None, 0.0, enclosing=set(enclosing))
    for each in enclosing:
        each.nested_waits += 1
    line.add(call)
    return call


def started(line: Line, now: float = 0.0) -> list[int]:
    return [call.number for call in line.advance(now)]


def test_calls_start_in_order_of_arrival_and_one_that_gives_up_frees_no_place() -> None:
    line = Line(2, None, None)
    calls = [arrive(line, number) for number in range(5)]
    assert started(line) == [0, 1]
    line.remove(calls[2])
    assert started(line) == []
    line.remove(calls[1])
    assert started(line) == [3]


def test_a_nested_call_exceeds_the_limit_only_if_all_running_calls_are_held_up() -> None:
    line = Line(2, None, None)
    first, second, _ = (arrive(line, number) for number in range(3))
    assert started(line) == [0, 1]
    nested = arrive(line, 3, first)
    assert started(line) == []
    arrive(line, 4, second)
    assert started(line) == [3]
    line.remove(nested)
    assert started(line) == [4]


def test_a_call_that_is_nested_in_another_hosts_call_keeps_its_place_in_line() -> None:
    line, source = Line(1, None, None), Line(1, None, None)
    stream, first = arrive(source, 9), arrive(line, 0)
    assert (started(source), started(line)) == ([9], [0])
    arrive(line, 1)
    arrive(line, 2, stream)
    line.remove(first)
    assert started(line) == [1]


def test_a_rate_is_remembered_until_its_next_start_is_free() -> None:
    line = Line(0, TokenBucket(0.1), None)
    first, second = arrive(line, 0), arrive(line, 1)
    assert started(line) == [0]
    assert round(line.due_at) == 10
    line.remove(first)
    line.remove(second)
    assert (line.is_idle(9.0), line.is_idle(11.0)) == (False, True)
