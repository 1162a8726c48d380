"""The greenworker app whose tasks are coroutines."""

from benchmarks.work_async import BROKER, noop, sleep
from greenworker import App

app = App("bench", broker=BROKER, results="none")
for function in (noop, sleep):
    app.task(name=function.__name__, ignore_result=True)(function)
