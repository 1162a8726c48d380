"""Endpoints that ask for a wait or stay down, with real workers: Retry-After, giving up, and what operators do then."""

from __future__ import annotations

import json
import os
import shlex
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from greenworker.app.remote.survey import survey
from greenworker.errors import EXIT_CONFIG
from tests.support.polling import wait_until
from tests.support.repository.released import RELEASES, released
from tests.support.scheduling.limited_services import open_services
from tests.support.worker import REPOSITORY, run, write_ini

pytestmark = [pytest.mark.full, pytest.mark.every_environment]

MODULE = "tests.support.task_modules.webhook_tasks"
DELIVER = "tests.webhook.deliver"
BREAKER = {
    "pause_after": "2 failures in 1m per argument account",
    "max_running": "1 per argument account",
    "running_scope": "cluster",
    "max_pause": "1s",
}
SECTIONS = {
    f"limit {DELIVER}": {**BREAKER, "give_up_after": "2s"},
    "limit tests.webhook.together": {"max_running": "5 per argument account"},
    "limit tests.hosts.*": {"max_running": "5 per host of argument url"},
    "limit tests.wait.*": {"pause_after": "9 failures in 1m per argument account", "max_pause": "1s"},
    "task tests.retry.plain": {"autoretry_for": "OSError", "default_retry_delay": "0s", "max_retries": 1},
}
OLD_PROJECT = f"""
from tests.support.task_modules.service_tasks import app, call

app.task(name="{DELIVER}")(lambda account, event: call(account))
"""


class Busy(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(429)
        self.send_header("Retry-After", self.path.strip("/"))
        self.end_headers()

    def log_message(self, *args):
        pass


@pytest.fixture(scope="module")
def busy_url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Busy) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture(
    scope="module",
    params=["redis celery process", "sqlite app process", "postgresql app green", "rabbitmq celery green"],
)
def scene(request, tmp_path_factory):
    broker, kind, isolation = request.param.split()
    with open_services(tmp_path_factory.mktemp("endpoints"), request, broker, kind, **SECTIONS) as scene:
        scene.kind = kind
        listed = {"autoretry_for": "OSError", "retry_backoff": "100ms, 0s, 500ms, 0s"}
        scene.start(
            "one",
            "two",
            app=f"{MODULE}:{kind}",
            task={"isolation": isolation, "history": "1h"},
            worker={"concurrency": 4, **({"children": 2} if isolation == "process" else {})},
            **({"task tests.retry.other": listed} if kind == "app" else {}),
        )
        yield scene


def signals(scene, account):
    return [line for line in scene.journal.lines() if "gave_up" in line and line["gave_up"][1] == account]


def delivered(scene, account):
    return [line["delivered"] for line in scene.journal.lines() if line.get("to") == account]


def wait_parked(scene, account, count):
    def waiting():
        return [each.waiting for each in scene.survey().breakers if each.key == str(account)]

    wait_until(lambda: waiting() == [count], state=waiting)


def give_up(scene, account, count=12):
    """Send events to an endpoint that is down, and return how many were tried until its breaker gave up."""
    scene.down(account).touch()
    scene.send_each(DELIVER, [(account, event) for event in range(count)])
    wait_until(lambda: signals(scene, account), 30.0, "the signal", scene.log)
    tried = len(scene.starts(account))
    wait_parked(scene, account, count - tried)
    return tried


def fix_commands(scene, account):
    findings = json.loads(scene.command("doctor", "--json", "-t", "0.3"))["findings"]
    (finding,) = [each for each in findings if f"for {account} has given up" in each["text"]]
    return [shlex.split(part.partition("greenworker ")[2]) for part in finding["fix"].split("; ")]


def test_only_the_own_apps_retries_wait_for_retry_after(scene, busy_url):
    wait = 2 if scene.kind == "app" else 600
    scene.send("retry.plain", "asked", 0, f"{busy_url}{wait}", "urllib")
    scene.ended("asked", 2)
    first, second = scene.starts("asked")
    assert (second - first >= wait) == (scene.kind == "app")


def test_list_of_delays_gives_a_retry_for_each(scene):
    if scene.kind == "celery":
        ini = write_ini(
            scene.folder / "list.ini", {"task tests.retry.*": {"max_retries": 2, "retry_backoff": "1s, 2s"}}
        )
        done = run(scene.folder, "check-config", "--import", "-A", f"{MODULE}:celery", "-C", str(ini))
        assert done.returncode == EXIT_CONFIG
        assert "list.ini:3: [task tests.retry.*] of task tests.retry.plain, retry_backoff: expected one" in done.stderr
        return
    scene.down("listed").touch()
    scene.send("retry.other", "listed")
    wait_until(lambda: "tests.retry.other" in scene.command("failed", "list", "--json", "-Q", "celery"))
    starts = scene.starts("listed")
    assert len(starts) == 5
    assert starts[3] - starts[2] >= 0.5


def test_probe_waits_for_the_longest_retry_after_also_of_a_run_under_way(scene, busy_url):
    scene.send("wait.plain", "late", 1.5, f"{busy_url}3", "urllib")
    wait_until(lambda: scene.starts("late"))
    scene.send("wait.plain", "late", 0, f"{busy_url}2", "urllib")
    scene.ended("late", 2)
    scene.send("wait.plain", "late")
    scene.ended("late", 3)
    slow, _, probe = scene.starts("late")
    assert probe - slow >= 1.5 + 3


def test_breaker_gives_up_once_and_close_breaker_replays_in_order(scene):
    tried = give_up(scene, 42)
    (signal,) = signals(scene, 42)
    assert signal["gave_up"] == [DELIVER, 42, "ConnectionRefusedError: 42 is down"]
    assert signal["at"] - signal["failing_since"] >= 2
    other_tried = give_up(scene, "other")  # which takes longer than a pause
    scene.send("webhook.deliver", 42, 12)
    wait_parked(scene, 42, 13 - tried)
    assert len(scene.starts(42)) == tried

    listed = next(iter(json.loads(scene.command("inspect", "breakers", "--json", "-t", "2")).values()))
    assert [(each["state"], each["waiting"]) for each in listed if each["key"] == "42"] == [("given up", 13 - tried)]

    parked = [each for each in range(13) if each not in failed_events(scene, 42, tried)]
    scene.down(42).unlink()
    scene.command(*fix_commands(scene, 42)[0])
    wait_until(lambda: len(delivered(scene, 42)) == len(parked), 15.0, state=scene.log)
    assert delivered(scene, 42)[-1] == 12
    assert sorted(delivered(scene, 42)) == parked
    assert len(signals(scene, 42)) == 1
    assert len(scene.starts("other")) == other_tried

    scene.command("failed", "retry", "--key", "account=42", "-Q", "celery", "--force")
    wait_until(lambda: sorted(delivered(scene, 42)) == list(range(13)))
    assert len(failed_events(scene, "other", other_tried)) == other_tried

    config = ["-A", f"{MODULE}:{scene.kind}", "-C", "client.ini", "--force"]
    assert f"{12 - other_tried} messages deleted" in run(scene.folder, *fix_commands(scene, "other")[1], *config).stdout
    wait_parked(scene, "other", 0)


def failed(scene, *filters):
    return [
        json.loads(line) for line in scene.command("failed", "list", "--json", "-Q", "celery", *filters).splitlines()
    ]


def failed_events(scene, account, count):
    wait_until(lambda: len(failed(scene, "--key", f"account={account}")) == count)
    return [int(each["arguments"].strip(")]").split()[-1]) for each in failed(scene, "--key", f"account={account}")]


def test_failed_tasks_are_selected_by_key_and_show_the_error_in_a_group(scene):
    scene.down("by host").touch()
    scene.send("hosts.deliver", "https://down.example/hook", "by host")
    scene.send("webhook.together", "ann")
    scene.send("webhook.together", kwargs={"account": "anna"})
    wait_until(lambda: len(failed(scene, "--task", "*.together")) == 2 and failed(scene, "--task", "*.hosts.*"))
    (ann,) = failed(scene, "--key", "account=ann")
    assert (ann["kind"], ann["reason"]) == ("ExceptionGroup", "KeyError: 'ann' (and 1 more)")
    assert len(failed(scene, "--key", "url.host=Down.Example")) == 1
    assert "1 failed task deleted" in scene.command("failed", "drop", "--key", "account=ann", "-Q", "celery", "--force")
    assert len(failed(scene, "--task", "*.together")) == 1


def test_history_has_a_customers_attempts_newest_first(scene):
    began, history = datetime.now(UTC), scene.client.history
    scene.down(7).touch()
    (first,) = scene.send("webhook.deliver", 7, "first")
    scene.ended(7, 1)
    scene.down(7).unlink()
    (second,) = scene.send("webhook.deliver", 7, "second")
    scene.send("webhook.deliver", 77, "of another")
    wait_until(lambda: len(history(keys={"account": 7})) == 2 and history(keys={"account": 77}), 30.0)

    new, old = history(DELIVER, keys={"account": 7})
    assert (new.task_id, new.number, new.state, new.error) == (second, 1, "SUCCESS", None)
    assert (old.task_id, old.state, old.error) == (first, "FAILURE", "ConnectionRefusedError: 7 is down")
    assert began < old.ended_at < new.ended_at < datetime.now(UTC)
    assert 0 < old.duration < 30
    assert "first" in old.arguments
    assert history(keys={"account": "7"}, limit=1) == [new]
    assert history(keys={"account": 7}, state="FAILURE") == [old]
    assert history(keys={"account": 7}, since=old.ended_at + timedelta(milliseconds=1)) == [new]
    assert history("other.*", keys={"account": 7}) == history(keys={"account": ""}) == []
    for mistake in {"limit": 0}, {"state": "failed"}, {"keys": "account=7"}, {"since": 3_600}, {"task": print}:
        with pytest.raises((TypeError, ValueError), match=f"history, {next(iter(mistake))}: expected"):
            history(**mistake)


def test_giving_up_outlasts_a_kill_and_binds_an_older_worker(tmp_path, request):
    """One worker receives all events, so their order in the side queue is known."""
    with open_services(tmp_path, request, "redis", "app") as scene:
        limit = {"limit tests.webhook.deliver": {**BREAKER, "give_up_after": "2s"}}
        (worker,) = scene.start("first", app=f"{MODULE}:app", **limit)
        scene.down("acme").touch()
        scene.send_each(DELIVER, [("acme", event) for event in range(2)])
        worker.wait_for_line("for acme is open")
        # The breaker opens before the ack. A kill between the two would bring event 1 back, out of order.
        wait_until(lambda: scene.held() == 0, what="both events are acked", state=scene.log)
        worker.kill()
        before = scene.ended("acme", 2)[-1]["at"]

        (worker,) = scene.start("second", app=f"{MODULE}:app", broker={"lease_timeout": "3s"}, **limit)
        scene.send_each(DELIVER, [("acme", event) for event in range(2, 30)])
        wait_until(lambda: signals(scene, "acme"), 60.0, state=scene.log)
        assert signals(scene, "acme")[0]["failing_since"] < before
        tried = len(scene.starts("acme"))
        # A stop would return the events that are not in the side queue yet to the main queue.
        wait_parked(scene, "acme", 30 - tried)
        assert worker.stop() == 0
        assert [each.demand for each in survey(scene.client, ["celery"]).queues] == [0]

        scene.down("acme").unlink()
        path = os.pathsep.join(map(str, (released(RELEASES[-1], tmp_path), REPOSITORY)))
        (tmp_path / "old_project.py").write_text(OLD_PROJECT)
        scene.start("old", app="old_project:app", environ={"PYTHONPATH": path}, **{f"limit {DELIVER}": BREAKER})
        scene.send("webhook.deliver", "acme", 30)
        scene.pass_through()
        assert scene.workers[-1].stop() == 0
        assert len(scene.starts("acme")) == tried

        scene.start("third", app=f"{MODULE}:app", **limit)
        scene.pass_through()
        (report,) = scene.survey().breakers
        scene.client.control.close_breaker(DELIVER, key="acme")
        wait_until(lambda: len(delivered(scene, "acme")) == report.waiting, 15.0, state=scene.log)
        assert delivered(scene, "acme") == list(range(tried, 31))
        assert len(signals(scene, "acme")) == 1
