"""An exception leaves a greenlet that was suspended before the examination, as Playwright's is at a time limit."""

import greenlet
import pytest

from greenworker.watch.shared_state.examination import Examiner
from greenworker.watch.shared_state.source import ProjectCode


def dispatch():
    greenlet.getcurrent().parent.switch()
    raise TimeoutError


def serve():
    dispatch()


dispatcher = greenlet.greenlet(serve)
dispatcher.switch()
with Examiner(ProjectCode(())).examining("task", is_warm=False), pytest.raises(TimeoutError):
    dispatcher.switch()
