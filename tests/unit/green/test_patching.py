"""Monkey-patching and its audit. Each test that patches runs in a separate process."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.errors import PatchError
from greenworker.green.patching import PatchFinding, check, patch
from tests.support.greenproc import GREEN_POOLS, run_patched, run_python
from tests.support.programs import load_program

green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


@green_pools
def test_clean_start_patches_everything_without_findings_or_warnings(pool: str) -> None:
    run_python(
        load_program("green_patching/clean_start"),
        pool,
        env={"PYTHONWARNINGS": "error"} if pool == "gevent" else {},
    )


@green_pools
@pytest.mark.quick_cases("gevent")
def test_early_stdlib_imports_are_not_findings(pool: str) -> None:
    run_python(load_program("green_patching/early_stdlib"), pool)


@green_pools
def test_early_module_holding_unpatched_objects_is_reported(pool: str, tmp_path: Path) -> None:
    (tmp_path / "early.py").write_text(
        "import threading\nfrom socket import socket, create_connection\nfrom time import sleep as nap\n"
        "LOCK = threading.Lock()\nimport time\n"
    )
    out = run_python(load_program("green_patching/early_module"), pool, str(tmp_path))
    lines = out.splitlines()
    for name in ("socket.socket", "socket.create_connection", "time.sleep as 'nap'", "the native lock 'LOCK'"):
        assert sum(name in line and line.startswith("early: ") for line in lines) == 1, (name, out)
    assert "'time'" not in out, "a module is patched in place, so holding it is harmless"


@green_pools
def test_thread_started_before_patching_is_reported(pool: str) -> None:
    out = run_python(load_program("green_patching/early_thread"), pool)
    assert "thread 'sampler' was started before patching" in out


@pytest.mark.full
def test_a_foreign_thread_from_before_patching_does_not_break_gevents_fork_hook() -> None:
    assert run_python(load_program("green_patching/early_foreign_thread")) == "0 errors\n"


@pytest.mark.full
def test_truststore_that_was_injected_earlier_is_no_finding() -> None:
    source = "import truststore; truststore.inject_into_ssl(); from greenworker.green.patching import patch"
    assert run_python(f"{source}; print(patch('gevent'))") == "()\n"


def test_gevents_own_warning_about_ssl_becomes_a_finding() -> None:
    out = run_python(load_program("green_patching/early_ssl"))
    assert out.startswith("gevent Monkey-patching ssl"), out


@green_pools
@pytest.mark.quick_cases("gevent")
def test_blocking_c_drivers_are_reported_with_alternative(pool: str, tmp_path: Path) -> None:
    for name in ("pycurl", "pylibmc", "zmq", "confluent_kafka"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("")
    (tmp_path / "zmq" / "green.py").write_text("")
    out = run_patched(pool, load_program("green_patching/blocking_drivers"), str(tmp_path))
    lines = out.splitlines()
    assert [line.partition(":")[0] for line in lines] == ["pylibmc"]
    assert "use pymemcache" in lines[0]


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_pools_without_green_threads_patch_nothing(pool: str) -> None:
    assert run_python(load_program("catalog/unpatched_pool"), pool).strip() == "[]"


def test_unknown_pool_error_lists_known_pools() -> None:
    with pytest.raises(ValueError, match="unknown pool 'gevnt'; expected one of: gevent, eventlet, threads, solo"):
        patch("gevnt")


def test_strict_mode_raises_error_listing_findings() -> None:
    findings = (PatchFinding("a", "blocks", "mend it"), PatchFinding("b", "keeps a lock", "import it later"))
    check(findings, strict=False)
    check((), strict=True)
    with pytest.raises(PatchError, match=r"(?s)strict is on.*:\na: blocks; mend it\nb: keeps a lock; import it later"):
        check(findings, strict=True)


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_thread_join_returns_on_timeout(pool: str) -> None:
    """From Python 3.13 on, eventlet's own ``join`` raises Timeout instead."""
    scene = load_program("green_patching/join_timeout")
    assert run_patched(pool, scene) == "passed\n"


@green_pools
def test_uncontended_queues_and_conditions_do_not_yield(pool: str) -> None:
    out = run_patched(pool, load_program("green_patching/queue_switches"))
    assert out.splitlines() == ["0 switches", "cannot notify on un-acquired lock"]


@pytest.mark.full
@pytest.mark.every_environment
@green_pools
def test_libraries_find_a_plain_process_after_the_patches_are_undone(pool: str) -> None:
    run_patched(pool, load_program("green_patching/after_undo"))


@green_pools
@pytest.mark.full
def test_descriptors_above_1023_can_be_waited_on(pool: str) -> None:
    run_patched(pool, load_program("green_patching/high_descriptors"))


@pytest.mark.full
def test_patching_searches_for_entry_points_once() -> None:
    """Each search reads the metadata of all installed packages."""
    assert run_python(load_program("green_patching/entry_point_searches")) == "1\n"
