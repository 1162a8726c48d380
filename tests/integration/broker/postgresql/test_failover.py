"""A real streaming replica lags, and is promoted. Whatever it has confirmed must run."""

from __future__ import annotations

import itertools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psycopg
import pytest
from celery import Celery

from greenworker import chord
from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement
from greenworker.errors import PublishError, ResultsError
from tests.support.broker.amqp_scenes import envelope, number_of
from tests.support.broker.postgresql import MAIL, driver_at, locked, publish
from tests.support.broker.sources import PumpedSource
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import counted, waiting_on
from tests.support.servers.postgres import query


def test_old_deliveries_do_not_settle_new_messages_with_their_ids(replicated):
    url = replicated.url
    with closing(PumpedSource(url, [MAIL], 300)) as consumer:
        replicated.begin_to_lag()
        publish(url, range(100))
        lost, lost_ids = consumer.take(100), query(url, "SELECT id FROM messages ORDER BY id")
        replicated.fail_over()
        publish(url, range(100, 200))
        new = consumer.take(100)
        assert query(url, "SELECT id FROM messages ORDER BY id") == lost_ids
        assert consumer.source.unsettled == 200
        with closing(driver_at(url).publisher(PublisherOptions())) as publisher:
            publisher.replace([Replacement(each, Outgoing(envelope(0), "mail")) for each in lost[:10]])
        for each in lost[10:] + new[90:]:
            each.ack()
    with closing(PumpedSource(url, [MAIL], 300)) as consumer:
        assert list(map(number_of, consumer.take(90))) == list(range(100, 190))
        assert len(query(url, "SELECT id FROM messages")) == 90


@pytest.mark.full
def test_failover_that_fails_no_call_strands_and_drops_nothing(replicated):
    url, dead = replicated.url, QueueSpec("dead")
    with (
        closing(PumpedSource(url, [MAIL], 10)) as consumer,
        closing(driver_at(url).dead_queue("dead", PublisherOptions())) as letters,
        Celery(broker=url, set_as_current=False) as app,
    ):
        publish(url, [1, 2])
        finished, _running = consumer.take(2)
        replicated.begin_to_lag()
        finished.ack()
        consumer.source.flush()
        app.send_task("declares its queue")
        publish(url, range(100), dead)
        browsed = list(letters.browse())
        replicated.fail_over()

        publish(url, range(100), dead)
        assert letters.drop(browsed) == 0
        app.send_task("thinks that its queue exists")
        assert waiting_on(url) == 1
        assert (number_of(consumer.take(1)[0]), consumer.got) == (1, [])


@pytest.mark.full
def test_message_whose_claim_was_lost_is_not_delivered_twice_to_its_holder(replicated):
    url = replicated.url
    with closing(PumpedSource(url, [MAIL], 10)) as consumer:
        publish(url, [1, 2])
        replicated.begin_to_lag()
        acked, not_replaced = consumer.take(2)
        replicated.fail_over()
        consumer.pump_until(lambda: waiting_on(url, "mail") == 0)
        assert consumer.got == []
        acked.ack()
        consumer.source.settle(not_replaced, Settlement.REPLACED)  # as the publisher does if it finds no such claim
        assert number_of(consumer.take(1)[0]) == 2
    assert waiting_on(url, "mail") == 1


@pytest.mark.full
def test_chord_waits_for_parts_that_the_failover_has_lost(replicated, open_scene):
    scene = open_scene(url=replicated.url, results=replicated.url)
    gate, sign = scene.folder / "gate", scene.client.signature
    scene.start("worker")
    header = [sign("tests.add", [1]), sign("tests.held", [str(gate)])]
    result = chord(header, sign("tests.add", kwargs={"y": []})).delay()
    wait_until(lambda: query(scene.url, "SELECT max(counted) FROM groups") == [(1,)] and scene.ids("begin"))
    replicated.begin_to_lag()
    # Only this server is slow to read the parts, so the failover comes between the last count and that read.
    replicated.primary.execute(
        "ALTER TABLE greenworker.chord_parts ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;"
        "CREATE POLICY slow ON greenworker.chord_parts USING (pg_sleep(60) IS NULL) WITH CHECK (true)"
    )
    gate.touch()
    wait_until(lambda: replicated.primary.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
    replicated.fail_over()
    assert result.get(timeout=30) == [1, None]


@pytest.mark.full
@pytest.mark.parametrize(("lags", "isolation"), [(True, "green"), (True, "process"), (False, "green")])
def test_task_whose_ack_is_pending_runs_again_only_if_its_result_was_lost(replicated, open_scene, lags, isolation):
    scene = open_scene(url=replicated.url, results=replicated.url, task={"isolation": isolation})
    gate = scene.folder / "gate"
    scene.start("worker")
    result = scene.call("held", str(gate))
    scene.wait_notes(1, result)
    if lags:
        replicated.begin_to_lag()
    with closing(psycopg.connect(replicated.primary.url())) as blocker:
        blocker.execute("SELECT 1 FROM greenworker.messages WHERE queue = 'celery' FOR UPDATE")
        gate.touch()
        wait_until(lambda: query(scene.url, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        if not lags:
            replicated.catch_up()
        replicated.fail_over()
    wait_until(lambda: not query(scene.url, "SELECT 1 FROM messages WHERE queue = 'celery'"))
    assert (result.state, len(scene.ids("end"))) == ("SUCCESS", 2 if lags else 1)


class Drill:
    """Sends tasks and chords while faults happen. Its sleeps are the lengths of faults and lulls."""

    def __init__(self, scene, servers, seed):
        self.scene, self.servers = scene, servers
        self.random, self.traffic = random.Random(seed), random.Random(-seed)
        self.tasks, self.chords = {}, {}  # confirmed, by id: the result, and the times of sending and of confirming
        self.parts = {}  # their ids, by that of the chord
        self.lags = []  # when each began, and when its primary died
        self.inherited = set()  # the ids of the tasks that a new primary had in its queues
        self.is_over = threading.Event()

    def send(self):
        sign = self.scene.client.signature
        for number in itertools.count(1):
            if self.is_over.wait(self.traffic.expovariate(25)):
                return
            kind = self.traffic.choice(["work", "work", "limited", "retried", "chord"])
            seconds, began = self.traffic.choice([0, 0.1, 0.2 if kind == "limited" else 2]), time.time()
            with suppress(PublishError, ResultsError):
                if kind == "chord":
                    header = [sign("drill.work", [part, seconds / part]) for part in (1, 2, 3)]
                    result = chord(header, sign("drill.work")).delay()
                    self.parts[result.id] = [each.id for each in result.parent.results]
                    self.chords[result.id] = [1, 2, 3], began, time.time()
                else:
                    result = self.scene.call(f"drill.{kind}", number, seconds, priority=number % 3)
                    self.tasks[result.id] = number, began, time.time()

    def pause(self, longest):
        time.sleep(self.random.uniform(0.2, longest))

    def promote(self):
        began = time.time()
        self.servers.begin_to_lag()
        self.pause(4)
        self.servers.primary.kill()
        self.lags.append((began, time.time()))
        self.servers.promote()
        ids = "SELECT convert_from(head, 'UTF8')::json->'headers'->>'id' FROM greenworker.messages"
        self.inherited.update(id for (id,) in self.servers.primary.execute(ids) if id)
        self.servers.redirect()
        self.servers.add_replica()

    def cut(self):
        self.servers.endpoint.freeze()
        self.pause(2)
        self.servers.endpoint.cut()
        self.servers.endpoint.resume()

    def lock(self):
        table = self.random.choice(["messages", "messages", "results", "permits", "groups", "sessions"])
        with locked(self.servers.primary, f"greenworker.{table}"):
            self.pause(8)

    def refuse_logins(self):
        execute = self.servers.primary.execute
        execute("ALTER ROLE shop CONNECTION LIMIT 0")
        for (pid,) in execute("SELECT pid FROM pg_stat_activity WHERE usename = 'shop'"):
            if pid % 2:
                execute(f"SELECT pg_terminate_backend({pid})")
        self.pause(4)
        execute("ALTER ROLE shop CONNECTION LIMIT -1")

    def ended_with_a_primary(self, id):
        """Return whether the failover may have come between two steps that end a chord."""
        ends = [line["at"] for line in self.scene.notes(*self.parts.get(id, ()))]
        return any(died - 1 < end < died for end in ends[-1:] for _, died in self.lags)

    def meets_a_lag(self, began, ended):
        return any(began <= lag_ended and lag_began <= ended for lag_began, lag_ended in self.lags)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", os.environ.get("DRILL_SEEDS", "1").split())
def test_random_drill(replicated, open_scene, seed):
    sections = {
        "broker": {"lease_timeout": "20s"},
        "limit drill.limited": {"max_running": 3, "running_scope": "cluster"},
        "beat tick": {"task": "drill.tick", "schedule": "every 1s"},
    }
    scene = open_scene(url=replicated.url, results=replicated.url, app="drill:app", **sections)
    (scene.folder / "drill.py").write_text(load_program("postgresql/drill"))
    scene.start("green", arguments=["-B"])
    scene.start("children", arguments=["-B", "--isolation", "process", "-c", "3"])
    drill = Drill(scene, replicated, int(seed))
    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(drill.send)
        try:
            for fault in drill.random.sample([drill.promote, drill.cut, drill.lock, drill.refuse_logins] * 2, 8):
                drill.pause(4)
                fault()
            drill.pause(4)
        finally:
            drill.is_over.set()
        sending.result()

    def ticks():
        return sum(line["number"] == 0 for line in scene.journal.lines())

    before = ticks()
    left = "SELECT queue, owner, attempt, encode(head, 'escape') FROM messages WHERE position('drill.' IN head) > 0"
    try:
        wait_until(lambda: not query(scene.url, left), 90.0)
    finally:
        print(query(scene.url, left), scene.client.control.inspect().reserved())
        print(*(line for each in scene.workers for line in each.output.splitlines() if "INFO" not in line), sep="\n")
    wait_until(lambda: ticks() > before + 2, 60.0)
    ran = set(scene.ids("end"))
    assert drill.inherited <= ran
    assert [id for id, (_, *sent) in drill.tasks.items() if id not in ran and not drill.meets_a_lag(*sent)] == []
    assert all(line["number"] == [1, 2, 3] for line in scene.notes(*drill.chords))

    confirmed = {
        id: value for id, (value, *sent) in (drill.tasks | drill.chords).items() if not drill.meets_a_lag(*sent)
    }
    unfinished = [id for id, value in confirmed.items() if scene.client.AsyncResult(id).result != value]
    print(f"confirmed {len(confirmed)}, without a result {len(unfinished)}, repeated {len(counted(scene.ids('end')))}")
    for id in unfinished:
        print(id, drill.lags, scene.notes(id, *drill.parts.get(id, ())))
    assert len(confirmed) > 100 and all(map(drill.ended_with_a_primary, unfinished))
    assert [each.stop() for each in scene.workers] == [0, 0]
    assert not any("Traceback" in each.output for each in scene.workers)
