"""The errors that clients with one socket have raised when green threads shared them are signs of sharing."""

from types import SimpleNamespace

import pytest

from greenworker.errors import WorkerLostError
from greenworker.execution.outcome import Failed
from greenworker.isolation.placement.symptoms import symptom_of

ERRORS = {
    "pika": "concurrent poll() invocation",
    "pika with confirms": "Stream connection lost: AssertionError('_CallbackResult was already set')",
    "ftplib": "reentrant call inside <_io.BufferedReader name=3>",
    "pymemcache with eventlet": "Second simultaneous read on fileno 4 detected.",
}


@pytest.mark.parametrize("client", ERRORS)
def test_the_error_of_a_shared_client_is_a_sign(client):
    assert symptom_of(SimpleNamespace(run=None), Failed(RuntimeError(ERRORS[client]), "")).is_sign


def test_task_that_calls_sys_exit_is_better_off_in_a_child():
    symptom = symptom_of(SimpleNamespace(run=None, child=None), Failed(WorkerLostError("exitcode 1"), ""))
    assert symptom.is_contained
