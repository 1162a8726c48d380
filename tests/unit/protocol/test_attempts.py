"""The numbers of a task's attempts, and their order."""

from __future__ import annotations

import itertools
from datetime import UTC, datetime

import pytest

from greenworker.protocol.attempts import EARLIER_ATTEMPTS, attempt_number, latest_first
from greenworker.protocol.dead_letters import dead_letter, for_requeue, read_dead_letter
from greenworker.protocol.failed_tasks import for_retry
from greenworker.protocol.locks import forwardable
from greenworker.protocol.message import TaskMessage, decode_task, encode_task

AT = datetime(2031, 1, 1, tzinfo=UTC)


def entry(attempt, state, at, runtime=0.1, task_id="a"):
    return {"id": task_id, "attempt": attempt, "state": state, "at": at, "runtime": runtime}


ORDERS = {
    "overtaken": [entry(3, "FAILURE", 100), entry(2, "RETRY", 130, 31), entry(1, "RETRY", 160, 62)],
    "retry still runs": [entry(2, "STARTED", 100, None), entry(1, "RETRY", 101, 2)],
    "clock ahead": [entry(2, "FAILURE", 100), entry(1, "RETRY", 103)],
    "id used again": [entry(1, "RETRY", 500), entry(2, "FAILURE", 101), entry(1, "RETRY", 100)],
    "numbers restarted": [entry(1, "SUCCESS", 102), entry(2, "FAILURE", 101), entry(1, "RETRY", 100)],
    "other tasks": [entry(1, "RETRY", 102), entry(2, "FAILURE", 101, task_id="b"), entry(None, "STARTED", 100, None)],
}


@pytest.mark.parametrize("case", ORDERS)
def test_an_attempt_is_never_later_than_its_retry(case):
    for given in itertools.permutations(ORDERS[case]):
        assert latest_first(given) == ORDERS[case]


@pytest.mark.parametrize("protocol", [1, 2])
def test_numbers_go_on_after_each_way_of_sending_again(protocol):
    envelope = encode_task(TaskMessage("a", "shop.add", retries=2), protocol=protocol)
    seen = []
    for is_failed in False, True, True, False, True:
        message = decode_task(envelope, ["json"])
        number = attempt_number(message.retries, message.headers)
        seen.append((number, message.retries))
        letter = dead_letter(envelope, queue="mail", reason="why", kind="rejected", at=AT, tries=number)
        info = read_dead_letter(letter, "mail")
        envelope = for_retry(letter, info, [], AT) if is_failed else for_requeue(letter, info, AT)
    assert seen == [(3, 2), (4, 2), (5, 0), (6, 0), (7, 0)]
    assert EARLIER_ATTEMPTS not in forwardable(envelope.headers), "a task that it sends starts at 1"


@pytest.mark.parametrize("value", ["3", -1, 2**70, True, None, [1]])
def test_a_foreign_value_in_the_header_is_ignored(value):
    assert attempt_number(1, {EARLIER_ATTEMPTS: value}) == 2
