"""Which key's task is next."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

from greenworker.broker.limits.fair import Fairness
from greenworker.broker.limits.notation import parse_fair
from greenworker.execution.request import Request
from greenworker.execution.scheduling.fair.order import HEAD_START, FairQueue
from greenworker.execution.scheduling.queue import QueueOrder
from greenworker.execution.scheduling.stats import TaskStats
from tests.support.execution.fakes import make_request

KEY = parse_fair("here", "per argument customer", lambda customer: None)


class Turns:
    """The task names "export" and "mail" take turns, and "plain" does not."""

    def __init__(self) -> None:
        rules = {task: Fairness(task, KEY) for task in ("export", "mail")}
        self.queue = FairQueue(QueueOrder(), rules, lambda request: False)
        self.stats = {task: TaskStats(task) for task in (*rules, "plain")}
        self.running: list[Request] = []

    def add(self, customers: str, task: str = "export", priority: int = 0) -> None:
        for customer in customers:
            request = make_request()
            request.message = replace(request.message, task=task, args=(customer,), kwargs={}, priority=priority)
            self.queue.add(request, self.stats[task])

    def start(self, count: int, held: str = "") -> str:
        started = ""
        for request in itertools.islice((each for each in self.queue.in_order() if each.name != held), count):
            if request.name in self.queue.rules:
                self.queue.note_start(request)
            self.queue.remove(request)
            self.running.append(request)
            started += request.message.args[0]
        return started

    def end_all(self) -> None:
        while self.running:
            self.queue.release(self.running.pop())


def test_key_with_fewest_running_is_next_across_task_names() -> None:
    turns = Turns()
    turns.add("aaaaa")
    assert turns.start(3) == "aaa"
    turns.add("abbbb", "mail")
    assert turns.start(7) == "bbbabaa"


def test_tie_goes_to_the_key_served_least_recently_and_nothing_is_kept() -> None:
    turns = Turns()
    turns.add("aaabbc")
    for expected in "abcaba":
        assert turns.start(1) == expected
        turns.end_all()
    assert not (turns.queue._keys or turns.queue._flows or turns.queue._flow_of or turns.queue.running)


def test_priority_comes_first() -> None:
    turns = Turns()
    turns.add("b")
    turns.add("aa", priority=5)
    assert turns.start(3) == "aab"


def test_other_names_keep_their_position_and_pass_a_held_one() -> None:
    turns = Turns()
    turns.add("aa")
    turns.add("b", "mail")
    turns.add("p", "plain")
    turns.add("c", "mail")
    assert turns.start(5, held="export") == "bpc"


def test_stream_of_new_keys_does_not_starve_an_old_one() -> None:
    turns = Turns()
    turns.add("aa")
    started = ""
    for number in range(HEAD_START + 5):
        turns.add(chr(0x100 + number))
        started += turns.start(1)
        turns.end_all()
    assert started.count("a") == 2


def test_key_that_is_not_json_counts_as_missing() -> None:
    rule = Fairness("export", KEY)
    assert rule.digest([object()], {}, {}) == rule.digest([None], {}, {})


def test_fewest_running_is_next_after_any_sequence_of_events() -> None:
    turns = Turns()
    choices = random.Random(1)
    for _ in range(2_000):
        event = choices.choice(["add", "start", "start", "end", "put back"])
        if event == "add":
            turns.add(choices.choice("abcdef") * choices.randint(1, 2), choices.choice(["export", "mail"]))
        elif event == "start" and turns.queue.length:
            running = [each.message.args[0] for each in turns.running]
            waiting = {each.message.args[0] for line in turns.queue.lines() for each in line}
            assert running.count(turns.start(1)) == min(map(running.count, waiting))
        elif turns.running:
            request = turns.running.pop(choices.randrange(len(turns.running)))
            if event == "end":
                turns.queue.release(request)
            else:
                turns.queue.add(request, turns.stats[request.name])
