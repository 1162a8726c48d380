"""Client: the part of an App that sends tasks, with its settings, connections and stores.

Signatures, tasks and links see their App as a Client. Defining tasks is in ``app``.
"""

from __future__ import annotations

import logging
import os
import threading
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Self, Unpack, cast

from greenworker.app.context import CURRENT, worker_context
from greenworker.app.options import SendOptions, TaskDefaults
from greenworker.app.ordering import OrderRules, check_call
from greenworker.app.own_service import find_service, require_access, with_servers_of
from greenworker.app.project import Checkout, Project, defining_file
from greenworker.app.registry import Registry
from greenworker.app.remote.control import Control
from greenworker.app.remote.events import Events
from greenworker.app.result import AsyncResult, EagerResult, Result
from greenworker.app.send import outages
from greenworker.app.send.messages import (
    CallParts,
    MessageTemplate,
    MessageTemplates,
    id_of,
    new_message,
    send_options,
    sender_name,
    serializer_of,
)
from greenworker.app.send.ordered import to_side_queue
from greenworker.app.send.overrides import RECORDER, SendCall, apply_overrides, is_overridden, original
from greenworker.app.send.routes import DESTINATION_KEYS, Router, configured_route, queue_spec, route
from greenworker.app.send.stale_locks import StaleLocks
from greenworker.app.send.threads import call_in_thread, new_threads
from greenworker.app.send.unique import add_lock, may_lock, publish_locked, with_own_lock
from greenworker.app.send.unjoined import UnjoinedPublisher, hold_until_commit
from greenworker.app.services import (
    EagerResults,
    Resources,
    ThreadAccess,
    load_app_settings,
    run_on_new_loop,
    with_code_values,
)
from greenworker.app.typed.calls import dump_call, dump_signatures
from greenworker.app.typed.hints import with_header
from greenworker.base.clock import Clock, SystemClock
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import LimitStore
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.store import ResultReader, ResultStore
from greenworker.broker.results.watcher import ResultWatcher
from greenworker.broker.transactions import CALLER, check_not_unique
from greenworker.errors import BrokerError, Retry
from greenworker.protocol.claims import CLAIM_HEADER
from greenworker.protocol.debounce import CALLED_BY
from greenworker.protocol.message import Envelope, Limits, TaskMessage, check_headers, decode_task, encode_task
from greenworker.protocol.signing import sign
from greenworker.settings.fallback import fallback_warning
from greenworker.settings.ini import CONFIG_VARIABLE, base_of, config_path, config_paths, is_drop_in
from greenworker.settings.load import load_settings
from greenworker.settings.model import SERIALIZERS, Settings
from greenworker.settings.state import has_shared_broker
from greenworker.settings.urls import is_postgresql, is_rpc

logger = logging.getLogger(__name__)

FAR_ETA = 60.0  # seconds; nearer ETAs wait in the worker, whose timer is more precise than RabbitMQ's whole seconds
# These may route to several queues, but a parked message returns to only one.
MULTI_QUEUE_EXCHANGES = ("fanout", "headers")


class Client(ABC):
    """The base class of App, which documents it."""

    tasks: Registry[Any]  # holds Tasks; that class imports this module, so it cannot be named here

    debounced: frozenset[str] = frozenset()  # in a worker, the names of the tasks that have ``debounce``

    def __init__(
        self,
        name: str,
        *,
        config: str | Path | None,
        broker: str | None,
        results: str | None,
        router: Router | None,
        settings: Settings | None,
        clock: Clock | None,
    ) -> None:
        self.name = name
        self.tasks = Registry()
        self.router = router
        self.has_typed_tasks = False  # set by the first task with pydantic=True; other Apps skip all conversion
        self.is_shutting_down: Callable[[], bool] = lambda: False  # replaced by the worker that runs the App's tasks
        self._config = Path(config) if config is not None else None
        if name.endswith(".ini") and config is None:
            logger.warning("App(%r) uses that as its name and reads no file: write App(NAME, config=%r)", name, name)
        self._broker = broker
        self._results_url = results
        self._clock = clock or SystemClock()
        self._resources = Resources(self._load)
        self._locate(defining_file(self))
        self._project: tuple[Settings | None, Project | None] = None, None  # cached with the settings it came from
        self._reply_to = str(uuid.uuid4())
        self._templates = MessageTemplates()
        self._order_rules = OrderRules()
        self.stale_locks = StaleLocks(self)
        if settings is not None:
            self._resources.use_settings(settings)

    def _locate(self, file: str | None) -> None:
        self.checkout = Checkout.of(file) if file else None

    def _load(self) -> Settings:
        if file := os.environ.get(CONFIG_VARIABLE):
            self._warn_of_other_files({config_path(file), *base_of(config_path(file))})
        settings = load_app_settings(self._config, self._broker)
        return self._completed(self._settings_of_service(settings) or settings)

    def _settings_of_service(self, own: Settings) -> Settings | None:
        """Return the settings of this checkout's installed service, if ``own`` and the code leave the broker open."""
        if self._names_broker() or self.checkout is None or own.task.always_eager:
            return None
        if not (own.origin("broker", "url").is_default and has_shared_broker(own)):
            return None
        service = find_service(self.checkout)
        if service is None:
            return None
        require_access(service)
        return load_settings(config_files=[*config_paths([self._config] if self._config else [], os.environ), service])

    def _names_broker(self) -> bool:
        return self._broker is not None

    def _warn_of_other_files(self, files: set[Path]) -> None:
        """Warn unless ``App(config=...)`` is among ``files``, which workers read."""
        if self._config is None or not files or os.path.realpath(self._config) in map(os.path.realpath, files):
            return
        logger.warning(
            "Senders read %s (App(config=...)), but workers and commands read %s, so they may use different brokers: "
            "write config=os.environ.get('GREENWORKER_CONFIG', %r), and set that variable for both",
            self._config,
            ", ".join(sorted(map(str, files))),
            str(self._config),
        )

    def _completed(self, settings: Settings) -> Settings:
        """Fill in the URLs from the code, and warn if the embedded broker seems to be used by mistake."""
        settings = with_code_values(settings, self._broker, self._results_url)
        if not settings.task.always_eager and (warning := fallback_warning(settings)):
            logger.warning("%s", warning)
        return settings

    @property
    def settings(self) -> Settings:
        """The effective settings, loaded on first use. Raises SettingsError, which lists every mistake."""
        return self._resources.settings.get()

    @property
    def config_file(self) -> Path | None:
        """The INI file passed as ``config=``."""
        return self._config

    @property
    def task_defaults(self) -> TaskDefaults:
        """The default task options from the effective settings."""
        return self._resources.task_defaults

    @property
    def project(self) -> Project | None:
        """The identity that separates this App's tasks from other projects'; None if it shares no broker with them."""
        settings = self.settings
        if self._project[0] is not settings:
            checkout = self.checkout if has_shared_broker(settings) else None
            project = None if checkout is None else Project(checkout, self.tasks, settings.worker.take_over)
            self._project = settings, project
        return self._project[1]

    def use_settings(self, settings: Settings) -> Settings:
        """Use ``settings`` instead of loading them, as the worker does, and return the effective settings.

        URLs given in code (``broker=``, ``results=``) replace those that ``settings`` leaves at the default.
        """
        self.close()
        lines = (each.where for each in settings.origins.values() if each.kind == "file" and ":" in each.where)
        files = {Path(where.rpartition(":")[0]) for where in lines} or set(map(Path, settings.files))
        if settings.worker.base_config is not None:
            files.add(Path(settings.worker.base_config))
        self._warn_of_other_files({file for file in files if not is_drop_in(file)})
        if self._config is not None and not files:
            logger.warning(
                "App(config=%r) is ignored here and no other file was given, so senders may use a different broker: "
                "pass it with -C %s or GREENWORKER_CONFIG",
                str(self._config),
                self._config,
            )
        has_own_state = bool(os.environ.get("STATE_DIRECTORY"))  # as a unit that was installed by hand
        if not has_own_state and (service := self._settings_of_service(settings)):
            settings = with_servers_of(service, settings)
        self._resources.use_settings(self._completed(settings))
        return self.settings

    @contextmanager
    def lent(
        self,
        settings: Settings,
        *,
        run_coroutine: Callable[[Coroutine[Any, Any, Any]], Any] = run_on_new_loop,
        eager_results: EagerResults | None = None,
    ) -> Iterator[None]:
        """Use ``settings``, with new connections, within the block. For tests."""
        own, self._resources = self._resources, Resources(lambda: settings)
        self._resources.run_coroutine = run_coroutine
        self._resources.eager_results = eager_results
        self._resources.is_for_tests = True
        try:
            yield
        finally:
            self.close()
            self._resources = own

    @property
    def publisher(self) -> Publisher:
        """The publisher for the App's messages. Raises BrokerError or StateFolderError if it cannot be opened."""
        publisher = self._resources.access(self._resources.publisher.get)
        if CALLER.get() is None:
            return publisher
        url = self.settings.broker.url[0]
        if is_postgresql(url):
            return publisher
        return UnjoinedPublisher(publisher, url, holds=self._resources.is_for_tests)

    @property
    def outage_timeout(self) -> float | None:
        """The seconds for which the caller waits out a broker outage when publishing; None if it is not a task.

        Threads started by a task have no task context, so all code in a worker is treated as a task, except the
        worker's own loop, which must not block.
        """
        worker_thread = self._resources.worker_thread
        if worker_thread is None or (CURRENT.get() is None and threading.get_ident() == worker_thread):
            return None
        settings = self.settings
        is_default = settings.origin("broker", "publish_timeout").is_default
        return outages.TASK_PUBLISH_TIMEOUT if is_default else settings.broker.publish_timeout

    def use_publisher(self, publisher: Publisher) -> None:
        """Send through ``publisher``. The caller is responsible for closing it."""
        self._resources.publisher.set(publisher)

    @property
    def results(self) -> ResultReader:
        """The results of the App's tasks. Raises ResultsError or StateFolderError if their store cannot be opened."""
        return self.result_store

    @property
    def result_store(self) -> ResultStore:
        """Where greenworker stores the App's results. Raises like ``results``."""
        return self._resources.access(self._resources.results.get)

    @property
    def result_watcher(self) -> ResultWatcher:
        """What follows the states of tasks for this process."""
        return self._resources.access(self._resources.watcher.get)

    async def send_in_thread[Returned](self, send: Callable[[], Returned], *, is_slow: bool = False) -> Returned:
        """Return the result of the blocking call ``send``, without blocking the event loop.

        A call that ``is_slow`` gets a thread of its own. So does an eager task, which may await further ones.
        """
        timeout = self.outage_timeout or self.settings.broker.publish_timeout
        if not is_slow and not self.settings.task.always_eager:
            return await call_in_thread(self._resources.access(self._resources.send_threads.get), send, timeout)
        threads = self._resources.access(new_threads)
        try:
            return await call_in_thread(threads, send, timeout)
        finally:
            threads.shutdown(wait=False)

    @property
    def group_store(self) -> GroupStore | None:
        """Like ``results.groups``, in a form that a task's native threads can use too."""
        groups = self.results.groups
        return None if groups is None else self._resources.access(lambda: groups)

    @property
    def eager_results(self) -> EagerResults | None:
        """Where the states of eager runs are stored; None except under the fixture ``eager_app``."""
        return self._resources.eager_results

    def flush_results(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until the states that this process has stored are written."""
        results = self._resources.results.peek()
        if results is not None:
            results.flush(timeout)

    def use_results(self, results: ResultStore) -> None:
        """Use ``results`` as the result store. The caller (the worker) starts and stops it."""
        self._resources.results.set(results)

    @property
    def limits(self) -> LimitStore:
        """The store of shared limits. Raises AppError if neither the broker nor the result store can hold them."""
        return self._resources.access(self._resources.limits.get)

    def use_limits(self, limits: LimitStore) -> None:
        """Use ``limits`` as the store of shared limits. The caller is responsible for closing it."""
        self._resources.limits.set(limits)

    def use_worker(
        self,
        run_coroutine: Callable[[Coroutine[Any, Any, Any]], Any],
        tell_event: Callable[[str, Mapping[str, Any]], None],
        reach: ThreadAccess,
    ) -> None:
        """Attach the worker that runs this App's tasks.

        The worker supplies functions to run coroutines, to send events, and to access the publisher and stores from any
        thread.
        """
        resources = self._resources
        resources.run_coroutine, resources.send_event, resources.access = run_coroutine, tell_event, reach
        resources.worker_thread = threading.get_ident()

    def run_coroutine(self, body: Coroutine[Any, Any, Any]) -> Any:
        """Run ``body`` to completion on the worker's event loop, or on a new loop outside a worker."""
        return self._resources.run_coroutine(body)

    def tell_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Send an event of type ``kind`` from this worker to monitors. Does nothing outside a worker."""
        self._resources.send_event(kind, fields)

    @property
    def control(self) -> Control:
        """The remote-control client for the nodes on this App's broker."""
        return Control(self)

    def events(self, timeout: float | None = None) -> Events:
        """Return an iterator over node and client events, which stops after ``timeout`` seconds without one."""
        return Events(self, timeout)

    def close(self) -> None:
        """Close the connections and stores that the App opened. They are reopened on next use."""
        self._resources.close()

    def after_fork(self) -> None:
        """Take a new identity, in a worker process that was forked from a template."""
        self._reply_to = str(uuid.uuid4())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @original
    def send_task(
        self,
        name: str,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[SendOptions],
    ) -> AsyncResult:
        """Send a task by name, registered here or not, and return once the broker has confirmed it.

        If an equal unique task is waiting or running, nothing is sent and that task's result is returned with
        ``duplicate`` set. Options and errors are the same as for ``Task.apply_async``.
        """
        recorder = RECORDER.get()
        if recorder is not None and recorder.app is self:
            return self.AsyncResult(recorder.record(name, args, kwargs, options))
        if self.settings.task.always_eager:
            return self._send_eagerly(name, args, kwargs, options)
        outgoing = self.prepare(name, args, kwargs, options)
        duplicates: dict[str, str] = {}
        publish_locked(self, [outgoing], duplicates, self.outage_timeout)
        return self.result_of(outgoing, duplicates)

    def prepare(
        self, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> Outgoing:
        """Build the message that ``send_task`` would publish for the same arguments."""
        settings = self.settings
        hints = ""
        if self.has_typed_tasks:
            args, kwargs, hints = dump_call(self.tasks, name, args, kwargs, options.get("headers"))
            options = dump_signatures(self.tasks, options)
        routed = route(self.router, settings.routes, name, args, kwargs, options)
        task = self.tasks.find(name)
        merged = send_options(name, task, cast(SendOptions, options), routed)
        if hints:
            merged = with_header(merged, hints)
        if may_lock(task, settings):
            message = self.message(name, args, kwargs, merged)
            add_lock(message, task, self.project)
            return self._addressed(message, merged)
        template = self._templates.find(name, merged, settings)
        if template is not None:
            return template.outgoing(self.message(name, args, kwargs, {}), self._clock.utcnow().timestamp())
        message = self.message(name, args, kwargs, merged)
        outgoing = self._addressed(message, merged)
        if outgoing.side is None:  # otherwise the arguments decide where it goes
            self._templates.add(merged, settings, message, outgoing)
        return outgoing

    def prepare_series(self, calls: Iterable[CallParts]) -> Iterator[Outgoing]:
        """Like ``prepare`` for calls with equal names and options, but work out only once what they have in common."""
        (name, args, kwargs, options), *others = calls
        yield self.prepare(name, args, kwargs, options)  # this leaves a template, if the options allow one
        if not others:
            return
        template = self._template_for_any_arguments(name, options)
        if template is None:
            for call in others:
                yield self.prepare(*call)
        else:
            message = self.message(name, None, None, {})
            yield from template.series(message, others, self._clock.utcnow().timestamp())

    def _template_for_any_arguments(self, name: str, options: Mapping[str, Any]) -> MessageTemplate | None:
        """Return the template for calls with ``options``, unless their arguments may decide more than their bodies."""
        settings = self.settings
        task = self.tasks.find(name)
        if self.router is not None or self.has_typed_tasks or may_lock(task, settings):
            return None
        routed = configured_route(settings.routes, name)
        merged = send_options(name, task, cast(SendOptions, options), routed)
        return self._templates.find(name, merged, settings)

    def prepare_all(
        self, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> list[Outgoing]:
        """Like ``prepare``, but go through the project's overrides of ``apply_async`` and ``send_task``, if any.

        An override may produce several messages, or none.
        """
        task = self.tasks.find(name)
        if not is_overridden(self, task):
            return [self.prepare(name, args, kwargs, options)]
        calls = apply_overrides(self, task, SendCall(name, args, kwargs, options))
        return [self.prepare(each.name, each.args, each.kwargs, each.options) for each in calls]

    def order_rule(self, name: str) -> KeyedLimit | None:
        """Return the ``ordered`` of the named task, or None if it has none or is not registered here."""
        return self._order_rules.find(self.tasks.find(name), self.settings)

    def _addressed(self, message: TaskMessage, options: SendOptions) -> Outgoing:
        rule = self.order_rule(message.task)
        if rule is not None:
            check_call(message, options)
        outgoing = self.outgoing(
            message,
            queue=options.get("queue"),
            exchange=options.get("exchange"),
            routing_key=options.get("routing_key"),
            serializer=options.get("serializer"),
            compression=options.get("compression"),
        )
        return outgoing if rule is None else to_side_queue(outgoing, message, rule)

    def _send_eagerly(
        self, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: SendOptions
    ) -> AsyncResult:
        """Run the task in this process. Encode and decode its message first, so arguments arrive as in a worker."""
        task = self.tasks[name]
        envelope = self.prepare(name, args, kwargs, options).envelope
        message = decode_task(envelope, SERIALIZERS)
        run = partial(self._run_eagerly, task, message, throw=self.settings.task.eager_propagates)
        caller = CALLER.get()
        if caller is None:
            return run()
        check_not_unique(envelope.headers)
        hold_until_commit(caller.connection, run)
        return self.AsyncResult(message.id)

    def apply(
        self,
        task: Any,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: SendOptions,
        *,
        throw: bool | None,
    ) -> EagerResult:
        """Run ``task`` eagerly (see Task.apply)."""
        message = self.message(task.name, args, kwargs, send_options(task.name, task, options), reply_to=self._reply_to)
        return self._run_eagerly(task, message, throw=self.settings.task.eager_propagates if throw is None else throw)

    @abstractmethod
    def apply_workflow(self, node: dict[str, Any], *, throw: bool | None, encoded: bool = False) -> Result:
        """Run a normalized workflow eagerly. With ``encoded``, its tasks are sent, as ``always_eager`` does it."""

    @abstractmethod
    def bulk(self, calls: Iterable[Any]) -> list[AsyncResult]:
        """See App.bulk."""

    @abstractmethod
    def signature(
        self,
        task: Any,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        **options: Any,
    ) -> Any:
        """See App.signature. Signature imports this module, so the return type cannot be named here."""

    @abstractmethod
    def _run_eagerly(self, task: Any, message: TaskMessage, *, throw: bool) -> EagerResult:
        """Run ``task`` on ``message`` in this process."""

    def reply_address(self) -> str:
        """Return the default ``reply_to``. With ``rpc://`` this is the result queue, which is declared if needed."""
        settings = self.settings
        if not is_rpc(settings.results.url) or settings.task.always_eager:
            return self._reply_to
        reply_to = outages.retry(self.results.reply_to, lambda exc: isinstance(exc, BrokerError), self.outage_timeout)
        return reply_to or self._reply_to

    def message(
        self,
        name: str,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: SendOptions,
        *,
        reply_to: str | None = None,
    ) -> TaskMessage:
        """Build the message for a new call. If a worker is running a task in this context, that task is the parent."""
        message = new_message(
            name,
            args,
            kwargs,
            options,
            now=self._clock.utcnow,
            origin=sender_name(),
            reply_to=reply_to or self.reply_address(),
            parent=worker_context(),
        )
        if name in self.debounced and message.parent_id and "parent_id" not in options:  # links name their parent
            message.headers[CALLED_BY] = message.parent_id
        return message

    def outgoing(
        self,
        message: TaskMessage,
        *,
        queue: str | None = None,
        exchange: str | None = None,
        routing_key: str | None = None,
        serializer: str | None = None,
        compression: str | None = None,
    ) -> Outgoing:
        """Encode ``message`` and address it to ``queue``, or ``exchange`` and ``routing_key``, or the default queue.

        The serializer and compression default to the ``[task]`` settings. Raises EncodeError.
        """
        envelope = self._encode(message, serializer, compression)
        if queue is None and exchange:
            return Outgoing(envelope, routing_key or "", exchange)
        spec = self.queue_spec(queue or routing_key or self.settings.task.default_queue)
        if not spec.exchange:
            return Outgoing(envelope, spec.name, "", spec, self._broker_delay(message))
        delay = 0.0 if spec.exchange_type in MULTI_QUEUE_EXCHANGES else self._broker_delay(message)
        return Outgoing(envelope, routing_key or spec.routing_key or spec.name, spec.exchange, spec, delay)

    def _encode(self, message: TaskMessage, serializer: str | None, compression: str | None) -> Envelope:
        settings = self.settings
        limits = Limits.of(settings.worker)
        envelope = encode_task(
            message,
            serializer=serializer or settings.task.serializer,
            compression=compression or settings.task.compression,
            sent_at=self._clock.utcnow(),
            limits=limits,
        )
        project = self.project
        if project is not None:
            envelope = replace(envelope, headers={**envelope.headers, CLAIM_HEADER: project.claim(message.task)})
        signed = sign(envelope, settings.security.keys)
        check_headers(message.task, signed, limits)
        return signed

    def _broker_delay(self, message: TaskMessage) -> float:
        """Return the seconds for the broker to delay ``message``. A distant ETA waits there rather than in a worker."""
        if message.eta is None:
            return 0.0
        delay = (message.eta - self._clock.utcnow()).total_seconds()
        return delay if delay >= FAR_ETA else 0.0

    def outgoing_retry(self, message: TaskMessage, retry: Retry, queue: str) -> Outgoing:
        """Build the retry of a message that came from ``queue``. It returns there unless the retry names a target.

        It is sent directly to the queue, because a fanout or topic exchange would deliver it to other queues too. It
        keeps the original serializer, and is compressed like the task's other messages. The retry of an ordered task
        goes to the front of its key's side queue.
        """
        task = self.tasks.find(message.task)
        message = with_own_lock(message, task, self.project)
        given = retry.signature
        serializer = given.get("serializer") or serializer_of(message.content_type)
        compression = given.get("compression") or (None if task is None else task.compression)
        destination = {key: given.get(key) for key in DESTINATION_KEYS}
        if any(destination.values()):
            outgoing = self.outgoing(message, **destination, serializer=serializer, compression=compression)
        else:
            envelope = self._encode(message, serializer, compression)
            outgoing = Outgoing(envelope, queue, "", self.queue_spec(queue), self._broker_delay(message))
        rule = self.order_rule(message.task)
        return outgoing if rule is None else to_side_queue(outgoing, message, rule, is_first=True)

    def queue_spec(self, name: str) -> QueueSpec:
        """Return the declaration of the named queue, as ``[queue NAME]`` describes it."""
        return queue_spec(self.settings, name)

    def result_of(self, outgoing: Outgoing, others: Mapping[str, str]) -> AsyncResult:
        """Return the result of a sent task, or of the equal unique task that was found instead.

        ``others`` is the mapping that ``unique.publish_locked`` fills.
        """
        task_id, ignored = id_of(outgoing), bool(outgoing.envelope.headers.get("ignore_result"))
        result: AsyncResult = AsyncResult(
            others.get(task_id, task_id), self, ignored=ignored, duplicate=task_id in others
        )
        if self.has_typed_tasks:
            result.convert_as(outgoing.envelope.headers["task"])
        return result

    def AsyncResult(self, task_id: str) -> AsyncResult:  # noqa: N802 - Celery's name
        """Return the result of the task with this id."""
        return AsyncResult(task_id, self)
