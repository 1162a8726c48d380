"""Opening the queue file: who creates it, its permissions, and the error messages when opening fails."""

from __future__ import annotations

import contextlib
import grp
import os
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import QUEUE_SCHEMA, QueueStore
from greenworker.errors import PublishError, StateFolderError, StopTask
from greenworker.execution.outcome import Requeued
from tests.support import speed
from tests.support.broker.queue_file import Consumer, outgoing, publish
from tests.support.programs import load_program

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as several users")
GROUP = "nogroup"
STRANGER = 65_533  # a uid and gid that no machine assigns


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def create(path: Path, **options: object) -> QueueStore:
    return QueueStore(path, create=True, **options)  # type: ignore[arg-type]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state" / "greenworker.db"


def test_worker_creates_files_writable_only_by_owner(path: Path) -> None:
    store = create(path)
    assert mode(path.parent) == 0o700
    assert mode(path) == 0o600
    assert mode(path.with_name("greenworker.db.wake")) == 0o700
    assert mode(path.with_name("greenworker.db-wal")) == 0o600
    path.chmod(0o640)  # as 0.11.0 has left it
    QueueStore(path, create=True).close()
    assert mode(path) == 0o600
    store.close()


def test_file_modes_ignore_umask(path: Path) -> None:
    before = os.umask(0o077)
    try:
        store = create(path, file_group=grp.getgrgid(os.getegid()).gr_name)
    finally:
        os.umask(before)
    assert mode(path.parent) == 0o2770
    assert mode(path) == 0o660
    assert mode(path.with_name("greenworker.db-shm")) == 0o660
    store.close()


def test_producer_never_creates_missing_file(path: Path) -> None:
    with pytest.raises(StateFolderError) as told:
        publish(path, outgoing())
    assert str(path) in str(told.value)
    assert "[broker] url" in str(told.value)
    assert "GREENWORKER_CONFIG" in str(told.value)
    assert not path.parent.exists()
    path.parent.mkdir()
    with pytest.raises(StateFolderError, match="only the worker creates it"):
        publish(path, outgoing())
    assert list(path.parent.iterdir()) == []


def test_producer_does_not_create_tables_in_empty_file(path: Path) -> None:
    path.parent.mkdir()
    path.touch()
    with pytest.raises(StateFolderError, match="has no tables yet"):
        publish(path, outgoing())
    assert path.stat().st_size == 0
    create(path).close()
    publish(path, outgoing())


def test_newer_schema_version_is_rejected(path: Path) -> None:
    create(path).close()
    with sqlite3.connect(path) as db:
        db.execute(f"PRAGMA user_version = {QUEUE_SCHEMA.version + 1}")
    db.close()
    with pytest.raises(StateFolderError, match=r"newer greenworker.*upgrade"):
        create(path)


@pytest.mark.parametrize("version", [0, 1])
def test_foreign_database_is_rejected_and_unchanged(path: Path, version: int) -> None:
    path.parent.mkdir()
    with sqlite3.connect(path) as db:
        db.execute("CREATE TABLE accounts (id)")
        db.execute(f"PRAGMA user_version = {version}")
    db.close()
    before = path.read_bytes()
    with pytest.raises(StateFolderError, match="another application"):
        create(path)
    assert path.read_bytes() == before


def test_corrupt_file_error_explains_recovery(path: Path) -> None:
    path.parent.mkdir()
    path.write_bytes(b"no database at all " * 400)
    with pytest.raises(StateFolderError, match=r"damaged.*-wal.*recover"):
        create(path)


def test_corruption_while_in_use_is_reported(path: Path) -> None:
    consumer = Consumer(path)
    publish(path, *[outgoing("x" * 3_000)] * 50)
    consumer.source._store.read("PRAGMA wal_checkpoint(TRUNCATE)")
    publisher = SqlitePublisher(path)
    with path.open("r+b") as raw:
        raw.seek(4096)
        raw.write(os.urandom(path.stat().st_size - 4096))
    with pytest.raises(ConnectionLostError, match="damaged"):
        consumer.take(50)
    with pytest.raises((PublishError, StateFolderError), match="damaged"):
        publisher.publish([outgoing()] * 50)
    publisher.close()
    consumer.close()


def test_wal_is_checkpointed_only_while_nobody_writes(path: Path) -> None:
    """SQLite before 3.51.3 may otherwise corrupt the file, so automatic checkpoints after commits must be off."""
    consumer, publisher = Consumer(path, prefetch=600), SqlitePublisher(path)
    for _ in range(600):
        publisher.publish([outgoing("x" * 20_000)])
    log = path.with_name(f"{path.name}-wal")
    assert consumer.source._store.read("PRAGMA wal_autocheckpoint") == [(0,)]
    assert log.stat().st_size < 6_000_000, "12 MB were written"
    with contextlib.closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        publisher.close()  # it does not wait for the lock
        other.execute("ROLLBACK")
    assert len(consumer.take(600)) == 600
    consumer.close()
    assert not log.exists()


def test_full_disk_is_reported_and_loses_nothing(path: Path) -> None:
    consumer = Consumer(path, prefetch=10)
    publisher = SqlitePublisher(path)
    publisher.publish([outgoing("kept")] * 5)
    store = publisher._open().file
    pages = store.read("PRAGMA page_count")[0][0]
    store.read(f"PRAGMA max_page_count = {pages}")
    with pytest.raises(PublishError, match="no space left"):
        publisher.publish([outgoing("x" * 100_000)])
    store.read("PRAGMA max_page_count = 1000000")
    publisher.publish([outgoing("after")])
    assert [delivery.envelope.body for delivery in consumer.take(6)] == ["kept"] * 5 + ["after"]
    publisher.close()
    consumer.close()


def test_full_disk_on_open_is_reported_as_no_space(path: Path) -> None:
    """SQLite reports it as a disk I/O error."""
    store = create(path)
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMSIZE  # type: ignore[misc]
    assert "no space left for" in str(store._translate_error(error))
    store.close()


def test_publish_times_out_on_held_lock(path: Path) -> None:
    create(path).close()
    holder = sqlite3.connect(path, isolation_level=None)
    publisher = SqlitePublisher(path)
    publisher._open()
    holder.execute("BEGIN IMMEDIATE")
    started = time.monotonic()
    with pytest.raises(PublishError, match="locked"):
        publisher.publish([outgoing()], timeout=0.2)
    speed.at_most(time.monotonic() - started, 5, "seconds to time out")
    holder.execute("ROLLBACK")
    publisher.publish([outgoing()])
    publisher.close()
    holder.close()


def test_publish_waits_for_lock_to_be_released(path: Path) -> None:
    create(path).close()
    holder = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    holder.execute("BEGIN IMMEDIATE")
    threading.Timer(0.2, holder.execute, ["ROLLBACK"]).start()
    publish(path, outgoing())
    store = create(path)
    assert store.size("celery") == 1
    store.close()
    holder.close()


def test_a_time_limit_right_after_begin_leaves_no_transaction(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the file would stay locked for all processes."""
    store = create(path)

    def begin_and_raise(begin: Callable[[], object], deadline: float) -> None:
        begin()
        raise StopTask(Requeued())

    with monkeypatch.context() as patch, pytest.raises(StopTask):
        patch.setattr(store, "_retry_locked", begin_and_raise)
        store.transaction().__enter__()
    with store.transaction() as tx:
        assert tx.in_transaction
    store.close()


def test_unusable_wake_folder_is_reported(path: Path) -> None:
    create(path).close()
    folder = path.with_name("greenworker.db.wake")
    folder.rmdir()
    folder.symlink_to(path.parent / "nowhere")
    with pytest.raises(StateFolderError, match=r"greenworker\.db\.wake|greenworker\.db "):
        Consumer(path)


def test_synchronous_option_is_validated_and_applied(path: Path) -> None:
    with pytest.raises(ValueError, match="normal, full"):
        create(path, synchronous="off")
    store = create(path, synchronous="full")
    assert store.read("PRAGMA synchronous") == [(2,)]
    assert store.read("PRAGMA journal_mode") == [("wal",)]
    store.close()


def test_concurrent_workers_can_create_file(path: Path) -> None:
    code = load_program("sqlite_files/create")
    children = [subprocess.Popen([sys.executable, "-c", code, str(path)]) for _ in range(6)]
    assert [child.wait(30) for child in children] == [0] * 6


def test_unknown_group_error_names_setting(path: Path) -> None:
    with pytest.raises(StateFolderError, match=r"\[broker\] file_group.*no-such-group"):
        create(path, file_group="no-such-group")
    assert not path.exists()


def test_replaced_file_is_not_written_to(path: Path) -> None:
    consumer = Consumer(path)
    publisher = SqlitePublisher(path)
    publisher.publish([outgoing("old")])
    for each in path.parent.glob("greenworker.db*"):
        if each.is_file():
            each.rename(each.with_name("old-" + each.name))
    with pytest.raises(StateFolderError, match="does not exist"):
        publisher.publish([outgoing("nobody would read this")])
    with pytest.raises(ConnectionLostError, match="moved or deleted"):
        consumer.pump_until(lambda: False, timeout=10)
    consumer.close()
    anew = Consumer(path)
    publisher.publish([outgoing("new")])
    assert anew.take(1)[0].envelope.body == "new"
    publisher.close()
    anew.close()


# --- several users ----------------------------------------------------------------------------------------------------


def produce_as(uid: int, gid: int, path: Path) -> subprocess.CompletedProcess[str]:
    code = load_program("sqlite_files/produce_as_user")
    return subprocess.run(
        [sys.executable, "-c", code, str(path), str(uid), str(gid)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def open_path() -> Iterator[Path]:
    """A path whose parents are accessible to all users, unlike pytest's temporary directories."""
    folder = Path(tempfile.mkdtemp(prefix="everyone-"))
    folder.chmod(0o755)
    yield folder / "state" / "greenworker.db"
    shutil.rmtree(folder)


@needs_root
def test_group_member_can_publish_and_wake_worker(open_path: Path) -> None:
    gid = grp.getgrnam(GROUP).gr_gid
    consumer = Consumer(open_path, options=SourceOptions(file_group=GROUP))
    assert (open_path.stat().st_gid, open_path.parent.stat().st_gid) == (gid, gid)
    consumer.settle_down()
    done = produce_as(STRANGER, gid, open_path)
    assert done.returncode == 0, done.stderr
    consumer.source._waiter.wait(consumer.source._maintenance.wakeup.fileno(), 5.0)
    assert consumer.take(1)[0].envelope.body == "from another user"
    consumer.close()


@needs_root
def test_group_member_can_publish_while_no_worker_runs(open_path: Path) -> None:
    gid = grp.getgrnam(GROUP).gr_gid
    create(open_path, file_group=GROUP).close()  # the last close removes -wal and -shm, so the producer creates them
    done = produce_as(STRANGER, gid, open_path)
    assert done.returncode == 0, done.stderr
    consumer = Consumer(open_path, options=SourceOptions(file_group=GROUP))
    assert consumer.take(1)[0].envelope.body == "from another user"
    consumer.close()


@needs_root
def test_permission_error_names_owner_and_fix(open_path: Path) -> None:
    store = create(open_path, file_group=GROUP)
    done = produce_as(STRANGER, STRANGER, open_path)
    assert done.returncode != 0
    last = done.stderr.strip().splitlines()[-1]
    assert "StateFolderError" in last
    for part in (str(open_path), str(STRANGER), "root:nogroup", "2770", "file_group", "[broker] url"):
        assert part in last, last
    store.close()


@needs_root
def test_existing_own_folder_is_made_group_writable(open_path: Path) -> None:
    open_path.parent.mkdir(mode=0o750)  # as systemd's StateDirectory= makes it
    create(open_path, file_group=GROUP).close()
    assert mode(open_path.parent) == 0o2770
    assert open_path.parent.stat().st_gid == grp.getgrnam(GROUP).gr_gid


@needs_root
def test_folder_with_other_files_keeps_its_permissions(open_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    open_path.parent.mkdir(mode=0o755)
    open_path.with_name("something-else").touch()
    create(open_path, file_group=GROUP).close()
    assert mode(open_path.parent) == 0o755
    assert "chgrp nogroup" in caplog.text


@needs_root
def test_worker_outside_file_group_reports_missing_membership(open_path: Path) -> None:
    open_path.parent.mkdir()
    os.chown(open_path.parent, STRANGER, STRANGER)
    code = load_program("sqlite_files/create_as_non_member")
    done = subprocess.run(
        [sys.executable, "-c", code, str(open_path), str(STRANGER), str(STRANGER), GROUP],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "without being a member" in done.stderr


def test_publisher_applies_synchronous_option(path: Path) -> None:
    create(path).close()
    publisher = SqlitePublisher(path, PublisherOptions(synchronous="full"))
    assert publisher._open().file.read("PRAGMA synchronous") == [(2,)]
    publisher.close()
