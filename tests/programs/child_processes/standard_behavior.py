"""Pipes, subprocesses and forks behave as in an unpatched process, and their waits let other green threads run."""

import gc
import io
import os
import select
import socket
import subprocess
import sys
import threading
import time
from subprocess import PIPE, Popen

import greenlet

from greenworker.green.backends import get_backend
from tests.support.patched import POOL


def start(function, *args):
    thread = threading.Thread(target=function, args=args)
    thread.start()
    return thread


def closing_a_pipe_takes_effect_at_once():
    time.sleep(0.001)
    reader, writer = os.pipe()
    os.close(writer)
    os.set_blocking(reader, False)
    assert os.read(reader, 1) == b""


def closing_a_pipe_ends_a_wait_for_it():
    import gevent

    reader, _ = os.pipe()
    waiting = gevent.spawn(select.select, [reader], [], [], 0.1)
    gevent.spawn(os.close, reader).get()
    assert waiting.get()[0] == [reader]


def pipes_wait_cooperatively():
    for size in 0, -1:
        with Popen(["cat"], stdin=PIPE, stdout=PIPE, bufsize=size) as cat:
            assert isinstance(cat.stdout, io.BufferedIOBase if size else io.RawIOBase)
            start(lambda cat=cat: (cat.stdin.write(bytes(1_000_000)), cat.stdin.close()))
            assert len(cat.stdout.read()) == 1_000_000


def communicate_fills_the_pipe_and_survives_its_end():
    reader = [sys.executable, "-Sc", "import os; print(len(os.read(0, 1_000_000)))"]
    assert int(subprocess.check_output(reader, input=bytes(1_000_000))) > 4096
    assert len(subprocess.check_output(["cat"], input=bytes(1_000_000))) == 1_000_000


def an_interrupted_wait_raises():
    def interrupt():
        waiting.throw(TimeoutError())

    waiting = greenlet.getcurrent()
    with Popen(["sleep", "5"]) as process:
        get_backend(POOL).run_soon(interrupt)
        try:
            raise AssertionError(process.wait())
        except TimeoutError:
            process.kill()


def waits_for_a_process_yield():
    for wait in Popen.wait, lambda cat: next(code for code in iter(cat.poll, -1) if code is not None):
        with Popen(["cat"], stdin=PIPE) as cat:
            threading.Timer(0.01, cat.stdin.close).start()
            assert wait(cat) == 0


def a_pipe_can_be_closed_while_another_thread_reads_it():
    for size in 0, -1:
        with Popen("sleep 0.1; echo done", shell=True, stdout=PIPE, bufsize=size) as process:
            lines = []
            reader = start(lambda process=process, lines=lines: lines.append(process.stdout.read(5)))
            time.sleep(0.01)
        reader.join()
        assert lines == [b"done\n"]


def subprocess_runs_no_fork_handlers():
    forks = []
    os.register_at_fork(before=lambda: forks.append(1))
    assert subprocess.check_output(["echo", "hi"], text=True) == "hi\n"
    assert not forks


def exit_codes_survive_gevents_own_subprocesses():
    import gevent.subprocess

    first = Popen("exit 3", shell=True)
    assert os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT).si_status == 3
    second = Popen("exit 4", shell=True)
    assert gevent.subprocess.call("sleep 0.1; exit 5", shell=True) == 5
    assert (first.poll(), second.wait(), subprocess.call("exit 6", shell=True)) == (3, 4, 6)


def a_fork_does_not_scan_the_heap():
    ours, theirs = socket.socketpair()
    sys.addaudithook(lambda event, args: event in ("gc.get_referrers", "gc.get_objects") and os._exit(9))
    if (pid := os.fork()) == 0:
        ours.close()
        theirs.sendall(theirs.recv(5).upper())
        gc.collect()
        os._exit(0)
    theirs.close()
    time.sleep(0.05)
    ours.sendall(b"hello")
    assert (ours.recv(5), os.waitpid(pid, 0)[1]) == (b"HELLO", 0)


closing_a_pipe_takes_effect_at_once()
pipes_wait_cooperatively()
communicate_fills_the_pipe_and_survives_its_end()
an_interrupted_wait_raises()
waits_for_a_process_yield()
a_pipe_can_be_closed_while_another_thread_reads_it()
subprocess_runs_no_fork_handlers()
if POOL == "gevent":
    closing_a_pipe_ends_a_wait_for_it()
    exit_codes_survive_gevents_own_subprocesses()
a_fork_does_not_scan_the_heap()
