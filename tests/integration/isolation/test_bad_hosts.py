"""A remote host's own failures are counted as that host's, and not as the task's."""

import json
import re
from urllib.parse import urlsplit

import pytest

from greenworker.execution.scheduling.symptoms import BAD_HOST, REFUSAL
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scheduling.services import Shop
from tests.support.servers.bad_hosts import UNRESOLVABLE, bad_hosts
from tests.support.tiers import quick_only
from tests.support.worker import Worker, run_in_process

RUNS = 3
LIBRARIES = ["requests", "urllib3", "urllib", "httpx", "async_httpx", "aiohttp"]
FAILURES = {
    "unresolved": "name not resolved",
    "refused": "connection refused",
    "reset": "connection closed",
    "closed": "connection closed",
    "silent": "timeout",
    "silent_handshake": "timeout",
    "certificate": "bad certificate",
    "handshake": "TLS failure",
    "garbage": "invalid response",
    "redirects": "HTTP 302|redirect loop",
    **{str(status): f"HTTP {status}" for status in (400, 403, 404, 410, 500, 503)},
}


class Webhooks(Shop):
    def finish(self, task, *args, count=RUNS, **options):
        for result in [self.client.send_task(task, args, **options) for _ in range(count)]:
            result.get(60, propagate=False)

    def own_errors(self, task):
        """Return the kinds of error that the doctor would blame on the task."""
        errors = self.inspect("deployment_facts")["tasks"][task]["tally"]["errors"]
        return {kind: count for kind, count in errors.items() if kind not in (BAD_HOST.kind, REFUSAL.kind)}

    def row(self, url):
        """Return the host's row in ``inspect services``, which cuts off a name that is too long."""
        (row,) = [row for host, row in self.inspect("services").items() if host[:99] == urlsplit(url).netloc[:99]]
        return row


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with bad_hosts(tmp_path_factory.mktemp("hosts")) as urls:
        yield urls


@pytest.fixture(scope="module", params=quick_only(["gevent", "eventlet"], "gevent"))
def project(request, open_module_scene):
    project = Webhooks(open_module_scene("redis", results="redis"))
    ini = {"worker": {"pool": request.param, "concurrency": 1_000}}
    files = {"webhooks.py": load_program("services/webhooks")}
    with Worker(project.scene.folder, app="webhooks", ini=ini, files=files, environ=project.environ) as project.process:
        yield project
        assert "Cannot observe" not in project.process.output


@pytest.mark.quick_cases("requests-raise")
@pytest.mark.parametrize("how", ["raise", "retry", "log"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_no_failure_of_a_host_counts_against_the_task(project, urls, library, how):
    task = f"deliver.{library}"
    for kind, failure in FAILURES.items():
        project.finish(task, urls["healthy"], count=1)
        before = project.own_errors(task)
        project.finish(task, urls[kind], how, 0.2 if kind.startswith("silent") else 20)
        if how == "raise":  # an error that the task catches is reported as that
            assert project.own_errors(task) == before, kind
        row = project.row(urls[kind])
        assert re.fullmatch(failure, row["last_failure"]), kind
        assert row["failures"] >= RUNS
    assert project.row(urls["healthy"])["failures"] == 0


def test_a_name_that_the_task_resolves_itself(project):
    project.finish("checked", UNRESOLVABLE)
    assert not project.own_errors("checked")


@pytest.mark.full
@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
@pytest.mark.parametrize("library", ["requests", "aiohttp"])
def test_a_time_limit_that_ends_the_wait_for_a_host(project, urls, library, limit):
    for kind in "silent", "silent_handshake":
        project.finish(f"deliver.{library}", urls["healthy"], count=1)
        before = project.own_errors(f"deliver.{library}")
        project.finish(f"deliver.{library}", urls[kind], **{limit: 0.5})
        assert project.own_errors(f"deliver.{library}") == before


def test_an_error_after_a_call_that_has_worked_still_counts(project, urls):
    project.finish("broken", urls["certificate"], urls["healthy"])
    wait_until(lambda: project.own_errors("broken") == {"KeyError": RUNS})


def test_the_doctor_names_the_failing_hosts(project, urls):
    project.finish("deliver.requests", urls["certificate"], count=19)
    _, output = run_in_process(project.scene.folder, "doctor", "--json", "-C", str(project.scene.folder / "client.ini"))
    (finding,) = [each for each in json.loads(output)["findings"] if each["kind"] == "failing_hosts"]
    assert f"{urlsplit(urls['certificate']).netloc} (bad certificate, " in finding["text"]
