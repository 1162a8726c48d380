"""Tasks that call ``metered_provider``, and some whose limits are all in their definition."""

from __future__ import annotations

import http.client
from contextlib import closing
from typing import Any

from greenworker import App
from tests.support.journal import note

app = App("tests")


def complete(url: str, account: str, request: dict[str, int]) -> None:
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=20)) as connection:
        connection.request("GET", f"/{account}/{request['tokens']}")
        connection.getresponse()


def weigh(tokens: Any = None) -> None:
    note(event="weigh")


def deliver(account: str, error: str) -> None:
    note(event=account)
    if error:
        raise {"os": OSError, "key": KeyError}[error]


app.task(name="tests.complete")(complete)
app.task(name="tests.complete_for")(complete)
app.task(name="tests.weigh", rate_limit="1000/s, 8/d of argument tokens", rate_scope="cluster")(weigh)
app.task(name="tests.weigh_here", rate_limit="100/s, 10/h of header cost")(weigh)
app.task(name="tests.weigh_for", rate_limit="100/s, 10/d of argument tokens per header tenant")(weigh)
app.task(name="tests.weigh_often", rate_limit="10/4s of argument tokens per header tenant")(weigh)
for isolation in ("green", "process"):
    breaker: dict[str, Any] = {"pause_after": "2 failures in 1m per argument account", "pause_on": [OSError]}
    app.task(name=f"tests.deliver_{isolation}", isolation=isolation, **breaker)(deliver)
app.task(name="tests.per_account", rate_limit="1/d per argument account", burst=2)(deliver)
