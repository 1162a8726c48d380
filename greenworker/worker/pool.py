"""The pool step: creates the pool named by ``[worker] pool``, and monitors the event loop that it runs in.

The pools are in ``pool/slots`` (gevent, eventlet, threads) and ``pool/solo``. ``pool/base`` describes their common
interface.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.bootsteps import Step
from greenworker.errors import StopTask
from greenworker.execution.request import Request
from greenworker.green.base import Backend
from greenworker.pool.base import CAPABILITIES, Pool
from greenworker.pool.size import PoolSize
from greenworker.pool.slots import SlotPool, ThreadPool
from greenworker.pool.solo import SoloPool
from greenworker.watchdog.blocking import BlockPolicy
from greenworker.watchdog.hangs import HangWatch
from greenworker.watchdog.loop_monitor import LoopWatch

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

DEFAULT_HEARTBEAT = 30.0  # seconds; assumed when heartbeats are disabled


def make_pool(
    name: str,
    backend: Backend,
    size: int,
    *,
    reuse: bool = True,
    wake: Callable[[], None],
    keep_alive: Callable[[], None] = lambda: None,
) -> Pool:
    """Create the pool ``name`` (gevent, eventlet, threads, solo) with ``size`` slots, in the calling thread's hub.

    With ``reuse``, a greenlet runs one job after another. Without it each job gets a new greenlet, for code that relies
    on ``threading.local``. The last two arguments are for the solo pool only: ``wake`` makes the loop call
    ``run_waiting`` soon, and ``keep_alive`` sends the broker a heartbeat.
    """
    capabilities = CAPABILITIES[name]
    if name == "solo":
        return SoloPool(capabilities, wake, keep_alive)
    pool_class = SlotPool if capabilities.green else ThreadPool
    return pool_class(backend.make_runner(), size, capabilities, reuse=reuse)


class PoolStep(Step["WorkController"]):
    """Provides the slots that tasks run in: ``worker.pool``, ``worker.pool_size`` and ``worker.loop_watch``."""

    name: ClassVar[str] = "pool"
    requires: ClassVar[tuple[str, ...]] = ("timer",)

    def create(self, parent: WorkController) -> None:
        worker = parent.settings.worker
        parent.backend.install_context_inheritance()
        parent.backend.track_timeouts()
        parent.pool = make_pool(
            worker.pool,
            parent.backend,
            worker.slots.minimum,
            reuse=worker.reuse_greenlets,
            wake=parent.wake,
            keep_alive=parent.keep_alive,
        )
        parent.pool_size = PoolSize(parent.pool, worker.autoscale, parent.wake)
        hang_after = parent.settings.guardian.hang_after

        def blame(task_id: str) -> None:
            parent.blame(task_id)  # not set until the consumer step is created

        hangs = HangWatch(parent.backend, hang_after, parent.blocker, blame)

        def on_sample(thread: int, now: float, due: float) -> None:
            parent.on_block(thread, now, due)
            hangs.check(thread, now, due)  # may terminate the process

        def expire(request: Request | None) -> bool:
            expired = parent.shutdown.expire(request)
            parent.blocker.expired = expired and request is None
            return expired

        block_policy = BlockPolicy(
            block_after=parent.settings.guardian.block_after,
            expire=expire,
            keep_alive=parent.keep_alive,
            # After two missed heartbeats, the broker has closed the connection.
            held_limit=2 * (parent.settings.broker.heartbeat or DEFAULT_HEARTBEAT),
            on_held=parent.on_gil_held,
            on_sample=on_sample,
        )
        parent.loop_watch = LoopWatch(parent.backend, parent.ledger, parent.timer, parent.clock, block_policy)

    def start(self, parent: WorkController) -> None:
        parent.pool.start()
        parent.loop_watch.start()

    def close(self, parent: WorkController) -> None:
        parent.pool.close()

    def stop(self, parent: WorkController) -> None:
        parent.pool.stop()
        parent.loop_watch.stop()

    def terminate(self, parent: WorkController) -> None:
        parent.loop_watch.stop()
        parent.pool.close()
        parent.pool.terminate(StopTask())

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        pool = parent.pool
        return {"size": pool.size, "busy": pool.busy, "waiting": pool.waiting, "loop": parent.loop_watch.snapshot()}
