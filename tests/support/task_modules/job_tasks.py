"""Tasks of greenworker's own App from which tests build jobs to cancel. Each notes its runs in the journal."""

import time

from greenworker import App, chord, group
from tests.support.journal import note

app = App("jobs")


@app.task(name="tests.part")
def part(tag, seconds=60):
    note(tag=tag, event="start")
    time.sleep(seconds)
    note(tag=tag, event="end")


@app.task(name="tests.errback")
def errback(request, exc, traceback, tag):
    note(tag=tag, event="errback")


@app.task(name="tests.fan_out", bind=True)
def fan_out(self, tag, count, depth=1):
    self.update_state(state="PROGRESS")
    each = part.si(tag) if depth == 1 else fan_out.si(tag, count, depth - 1)
    return self.replace(group(each.clone() for _ in range(count)))


@app.task(name="tests.sends")
def sends(tag, depth):
    """Send a line of descendants, the last of which sends a task and a chord of chains. Note their results' ids."""
    if depth:
        sends.delay(tag, depth - 1)
        return
    header = [part.si(tag) | part.si(tag) for _ in range(2)]
    results = [part.delay(tag), chord(header, part.si(tag).on_error(errback.s(tag=tag))).delay()]
    note(tag=tag, event="sent", ids=[each.id for each in results])


@app.task(name="tests.headers", bind=True)
def headers(self):
    return self.request.headers
