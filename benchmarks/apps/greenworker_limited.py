"""greenworker's own App with limits in its tasks' definitions."""

from __future__ import annotations

from typing import Any

from benchmarks.work import BROKER, RESULTS, tally
from greenworker import App, chord

app = App("bench", broker=BROKER, results=RESULTS or "none")
NEVER_REACHED = "1000000/s, 1000000000/s of argument tokens"
A_PROVIDERS = "500/m, 60000/m of argument tokens"


def work(customer: int = 0, tokens: int = 1) -> None:
    tally.end()


app.task(name="unlimited", ignore_result=True)(work)
app.task(name="ordered", ordered="per argument customer", ignore_result=True)(work)
app.task(name="weighted", rate_limit=NEVER_REACHED, rate_scope="cluster", ignore_result=True)(work)
part = app.task(name="part", rate_limit=A_PROVIDERS, rate_scope="cluster")(work)


@app.task(name="gather")
def gather(results: list[None]) -> None:
    tally.note(len(results))


def send(task: str, calls: Any) -> None:
    """Each call is ``(customers, each)`` for tasks, and ``(id, parts)`` for a job."""
    for first, count in calls:
        if task == "job":
            chord([part.s(0, 100) for _ in range(count)], gather.s()).apply_async(task_id=first)
        else:
            app.bulk((task, (number % first, 1 + number % 100)) for number in range(first * count))
