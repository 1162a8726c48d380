"""Task: a function, or a class with ``run``, that can be sent to a worker."""

from __future__ import annotations

import copy
import functools
import importlib
import inspect
import sys
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum
from typing import Any, ClassVar, Generic, NoReturn, Self, Unpack, cast

from greenworker.app import workflow
from greenworker.app.checkpoints import Checkpoints
from greenworker.app.client import Client
from greenworker.app.context import TaskContext, current_context, direct_call
from greenworker.app.generics import Arguments, Called_co, Returned_co
from greenworker.app.hooks import TaskHooks
from greenworker.app.limits import own_options, read_limits
from greenworker.app.options import (
    RETRY_TIMES,
    FromSettings,
    LimitKeywords,
    MessageOptions,
    RunOptions,
    SendOptions,
    TaskOptions,
    check_limits,
    check_names,
    check_number,
    check_priority,
    check_retry_options,
    class_options,
    exception_classes,
    restore_descriptors,
)
from greenworker.app.result import AsyncResult, EagerResult, stored_value
from greenworker.app.retries import Backoff, inherited_arguments, read_backoff, retry_message, without_overridden
from greenworker.app.send import on_commit, outages, workflows
from greenworker.app.send.overrides import SendCall, apply_overrides, is_original, is_overridden, original
from greenworker.app.signature import Signature, chunks, mapped
from greenworker.app.typed.calls import TypedCall
from greenworker.app.typed.hints import attach, detach
from greenworker.base.introspection import signature_of
from greenworker.base.observations import report_swallowed
from greenworker.errors import REPLACED, AppError, EncodeError, Ignore, MaxRetriesExceededError, PublishError, Retry
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.lineage import wholes_of
from greenworker.protocol.locks import TYPES_HEADER
from greenworker.protocol.results import ResultMeta
from greenworker.settings.named import GREEN, ISOLATIONS, LimitSettings

EMPTY_CELL = types.CellType()  # the closure cell of a variable that is not assigned yet


class Task(TaskHooks, Generic[Arguments, Returned_co, Called_co]):  # noqa: UP046 - see app/generics
    """A registered task. Calling it calls the function; ``delay`` and ``apply_async`` send it to a worker.

    Options are assignable attributes, and default to the ``[task]`` settings where those exist. ``given`` holds the
    options that were set in the definition or assigned later.

    A subclass may override hooks (app/hooks.py), set options in its body, and override ``__call__``, which the worker
    then calls instead of ``run``. It either gets its function from ``@app.task(base=...)`` or ``App(task_cls=...)``, or
    defines ``run`` and is registered with ``app.register_task``. In the latter case its ``__init__`` takes no
    arguments, is called once per process, and need not call ``super().__init__``.

    For type checkers, ``Task[[int, str], bytes]`` takes an int and a str and has a bytes result. A third parameter is
    what a direct call returns: the same type, or the coroutine for an ``async def`` function.
    """

    app: Client
    name: str = ""  # empty until the task belongs to an App
    run: Callable[..., Called_co]
    given: dict[str, Any]
    for_runs: RunOptions | None = None
    typed_call: TypedCall | None = None  # only with pydantic=True
    own_section = LimitSettings()  # the limits of its definition that are not attributes: see app/own_limits.py
    class_options: ClassVar[dict[str, Any]] = {}  # options from the bodies of the class and its bases
    has_own_call: ClassVar[bool] = False  # if True, the worker calls ``__call__`` instead of ``run``

    acks_late = FromSettings[bool]()
    isolation = FromSettings[str]()
    ignored_limits: frozenset[str] = frozenset()  # the time limits that the pool of a Celery project ignores
    runs_one_at_a_time = False  # in each worker, unless it has a max_running
    max_retries = FromSettings[int | None]()
    default_retry_delay = FromSettings[float]()
    ignore_result = FromSettings[bool]()
    track_started = FromSettings[bool]()
    time_limit = FromSettings[float | None]()
    soft_time_limit = FromSettings[float | None]()
    serializer = FromSettings[str]()
    compression = FromSettings[str | None]()

    MaxRetriesExceededError = MaxRetriesExceededError

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.class_options = class_options(cls, Task)
        restore_descriptors(cls, Task)
        cls.has_own_call = cls.__call__ is not Task.__call__

    def __class_getitem__(cls, types: Any) -> type[Self]:
        """Return Task for ``Task[[int], str]``. Generic's own method has no defaults and would require three types."""
        return cls

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        task = super().__new__(cls)
        task.given = {}  # set here, because a subclass's __init__ may assign options without calling super()
        return task

    @functools.cached_property
    def runs_on_asyncio(self) -> bool:
        """Whether its body is a coroutine, whoever awaits that."""
        return self.is_coroutine

    def define(self, app: Client, name: str, options: TaskOptions, function: Callable[..., Any] | None) -> None:
        """Initialize this as a task of ``app`` that runs ``function``, or its class's own ``run``.

        Raises TypeError for an unknown option, and ValueError for invalid or conflicting options.
        """
        where = f"task {name}"
        check_names(where, options, TaskOptions.__annotations__)
        self.app = app
        self.name = name
        assigned = {key: value for key, value in vars(self).items() if key in TaskOptions.__annotations__}
        options = cast(TaskOptions, {**self.class_options, **options, **assigned, **self.given})
        self.given = {key: value for key, value in options.items() if key not in {"name", "bind"}}
        self.bind = bool(options.get("bind", False))
        self.queue: str | None = options.get("queue")
        self.priority: int | None = options.get("priority")
        self.expires: float | datetime | None = options.get("expires")
        self.rate_limit: str | float | None = options.get("rate_limit")
        self.send_events: bool = options.get("send_events", True)
        self.rate_scope: str = options.get("rate_scope", "worker")
        self.max_running: str | int | None = options.get("max_running")
        self.running_scope: str = options.get("running_scope", "worker")
        self.fair: str | None = options.get("fair")
        self.unique: str | None = options.get("unique")
        self.debounce: str | float | None = options.get("debounce")
        self.debounce_max_wait: str | float | None = options.get("debounce_max_wait")
        self.throws = exception_classes(f"{where}, throws", options.get("throws", ()))
        self._define_retries(where, options)
        self.Request: type[Any] | str | None = options.get("Request")
        self.Strategy: Any = options.get("Strategy")
        check_priority(where, self.priority)
        if options.get("isolation", GREEN) not in ISOLATIONS:
            raise ValueError(f"{where}, isolation: expected {', '.join(ISOLATIONS)}; got {options['isolation']!r}")
        check_limits(where, options.get("time_limit"), options.get("soft_time_limit"))
        check_number(f"{where}, max_retries", options.get("max_retries"), "a number")
        for key in RETRY_TIMES:
            check_number(f"{where}, {key}", options.get(key))
        if function is not None:
            # Don't copy its __dict__, which could shadow our methods
            functools.update_wrapper(self, function, updated=())
            self.run = types.MethodType(function, self) if self.bind else function
        self.locations = _locations(self.run)
        self.is_coroutine = inspect.iscoroutinefunction(self.run)
        self.run_checkpoints = Checkpoints(app)
        if options.get("pydantic"):
            self.typed_call = TypedCall(name, self.run)
            app.has_typed_tasks = True
        self.typing: bool = options.get("typing", True)
        self._signature = signature_of(self.run) if self.typing else None
        self._positional_counts = _positional_counts(self._signature) if self._signature is not None else range(0)
        self._read_limits(where, options)

    def _read_limits(self, where: str, options: TaskOptions) -> None:
        """Do it now, so that mistakes are reported at the definition."""
        given = options.keys() & LimitKeywords.__annotations__
        if not given:
            return
        from greenworker.app.own_limits import read_own_section  # imported lazily: most tasks have no limits

        self.own_section = read_own_section(where, options, self.declared_function)
        for name in given:
            if (value := getattr(self.own_section, name)) is not None:
                setattr(self, name, value)
        if self.own_section.rate_limit is not None:
            self.rate_limit = None  # the attribute is the rate without a key, which remote control may change
        read_limits(where, own_options(self), self.declared_function)

    def _define_retries(self, where: str, options: TaskOptions) -> None:
        self.autoretry_for = exception_classes(f"{where}, autoretry_for", options.get("autoretry_for", ()))
        self.dont_autoretry_for = exception_classes(
            f"{where}, dont_autoretry_for", options.get("dont_autoretry_for", ())
        )
        self.retry_kwargs: Mapping[str, Any] = dict(options.get("retry_kwargs", {}))
        check_retry_options(f"{where}, retry_kwargs", self.retry_kwargs)
        self.retry_backoff: Backoff = read_backoff(where, options.get("retry_backoff", False))
        if isinstance(self.retry_backoff, tuple):
            self.given.setdefault("max_retries", len(self.retry_backoff))
        self.retry_backoff_max: float = options.get("retry_backoff_max", 600)
        self.retry_jitter: bool = options.get("retry_jitter", True)

    def __repr__(self) -> str:
        return f"<Task {self.name or type(self).__qualname__}>"

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle by name, like a function, so that the other process uses its own task."""
        module, name = getattr(self, "__module__", ""), getattr(self, "__qualname__", "")
        if name and getattr(sys.modules.get(module), name, None) is self:
            return name
        return (
            (_task_again, (self.app, self.name, self.run.__module__)) if self.name else super().__reduce_ex__(protocol)
        )

    def __copy__(self) -> Self:
        task = type(self).__new__(type(self))
        vars(task).update(vars(self), given=dict(self.given))
        return task

    @property
    def declared_function(self) -> Callable[..., Any]:
        """A function with the parameters that callers pass, which limits per argument refer to."""
        return self.run

    def use_retry_policy(self, options: Mapping[str, Any]) -> None:
        """Override retry options with those of ``[task PATTERN]``. Raise ValueError if the task cannot have them."""
        for name, value in options.items():
            setattr(self, name, value)
        self.retry_kwargs = without_overridden(self.retry_kwargs, options)

    @property
    def request(self) -> TaskContext:
        """The context of this task's current run. Outside a run, an empty context with ``called_directly`` set."""
        current = current_context()
        if current is not None and current.task == self.name:
            return current
        return TaskContext(task=self.name, called_directly=True, caller=current)

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Called_co:
        """Call the function directly, with ``self.request.called_directly`` set.

        When a worker runs a subclass's ``__call__`` and that calls this method, the function runs as part of the
        worker's run.
        """
        if self.has_own_call and self._enters_own_run():
            return self.run(*args, **kwargs)
        if self.typed_call is not None:
            args, kwargs = cast(Any, self.typed_call.load_arguments(args, kwargs))
        if self.is_coroutine:
            return cast(Called_co, self._call_coroutine(args, kwargs))
        with direct_call(self.name, args, kwargs):
            return self.run(*args, **kwargs)

    def _enters_own_run(self) -> bool:
        current = current_context()
        if current is None or current.task != self.name or current.called_directly or current.entered:
            return False
        current.entered = True
        return True

    async def _call_coroutine(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        with direct_call(self.name, args, kwargs):
            return await cast(Any, self.run(*args, **kwargs))

    @original
    def delay(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncResult[Returned_co]:
        """Send the task with these arguments."""
        return self.apply_async(args, kwargs)

    @original
    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[SendOptions],
    ) -> AsyncResult[Returned_co]:
        """Send the task and return once the broker has confirmed the message.

        Raises TypeError if the function does not accept these arguments, EncodeError if they cannot be encoded, and
        BrokerError or StateFolderError if the broker is unavailable.
        """
        self._check_call(args, kwargs)
        return self.app.send_task(self.name, args, kwargs, **options)

    def _check_call(self, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> None:
        self.check_arguments(args, kwargs)
        self.check_name()

    def check_arguments(self, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> None:
        """Raise TypeError if the function does not take these arguments, unless ``typing`` is off."""
        if self._signature is not None:
            try:
                if kwargs or len(args or ()) not in self._positional_counts:
                    self._signature.bind(*(args or ()), **(kwargs or {}))
            except TypeError as exc:
                raise TypeError(f"task {self.name}: {exc}") from None

    async def adelay(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncResult[Returned_co]:
        """Like ``delay``, without blocking the event loop."""
        return await self.app.send_in_thread(lambda: self.delay(*args, **kwargs))

    async def aapply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[SendOptions],
    ) -> AsyncResult[Returned_co]:
        """Like ``apply_async``, without blocking the event loop. If it is cancelled, the task may still be sent."""
        return await self.app.send_in_thread(lambda: self.apply_async(args, kwargs, **options))

    def delay_on_commit(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Like ``delay``, but send the task when Django's transaction commits (see ``apply_async_on_commit``)."""
        if is_original(self, "delay"):
            self.apply_async_on_commit(args, kwargs)
            return
        if not self._is_sendable(args, kwargs, {}):  # raises the reason, unless an override converts them
            on_commit.PreparedCall(self.app, SendCall(self.name, args, kwargs, {}))
        args, kwargs = copy.deepcopy((args, kwargs))
        on_commit.call_on_commit(functools.partial(self.delay, *args, **kwargs), self.name)

    def apply_async_on_commit(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[SendOptions],
    ) -> None:
        """Send the task when Django's transaction commits, at once outside one, and never after a rollback.

        The arguments are checked and encoded now, and a countdown starts now. Broker errors are raised by the commit.
        An override of ``apply_async`` runs at the commit. Raises AppError in a process without Django.
        """
        connections = on_commit.open_transactions()
        self.check_name()
        if is_overridden(self.app, self) and self._is_sendable(args, kwargs, options):
            args, kwargs = copy.deepcopy((args, kwargs))
            on_commit.call_on_commit(functools.partial(self.apply_async, args, kwargs, **options), self.name)
            return
        call = on_commit.PreparedCall(self.app, SendCall(self.name, args, kwargs, options))
        on_commit.send_on_commit(connections, call.send, self.name)

    def _is_sendable(self, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: SendOptions) -> bool:
        """Return whether a call is valid as it is. If not, only running an override shows whether that completes it."""
        known = {name: value for name, value in options.items() if name in SendOptions.__annotations__}
        try:
            self._check_call(args, kwargs)
            self.app.prepare(self.name, args, kwargs, known)
        except (TypeError, ValueError, EncodeError):  # raised again if it is still invalid after the override
            return False
        return True

    def check_name(self) -> None:
        """Raise AppError if a worker would run a different function under this task's name (see ``_is_same``)."""
        registered = self.app.tasks.find(self.name)
        if registered is not self and registered is not None:
            check_same_function(self.name, self.run, registered.run)

    def apply(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        throw: bool | None = None,
        **options: Unpack[SendOptions],
    ) -> EagerResult[Returned_co]:
        """Run the task in this process, with its retries and links (app/eager.py), and return its result.

        With ``throw`` (default: ``[task] eager_propagates``), a failed task's exception is re-raised. The options are
        the same as for ``apply_async``.
        """
        return self.app.apply(self, args, kwargs, options, throw=throw)

    def bulk(self, args: Iterable[Sequence[Any]], **options: Unpack[SendOptions]) -> list[AsyncResult[Returned_co]]:
        """Send the task once for each list or tuple of arguments in ``args`` (see App.bulk)."""
        self.check_name()
        return self.app.bulk((self, each, None, options) for each in args)

    def s(self, *args: Any, **kwargs: Any) -> Signature[Returned_co]:
        """Return a signature with these arguments. Missing ones can be supplied when it is sent."""
        self.check_name()
        return Signature(self, args, kwargs)

    def si(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Signature[Returned_co]:
        """Return an immutable signature: as a link, it does not receive the previous task's result."""
        self.check_name()
        return Signature(self, args, kwargs, immutable=True)

    def signature(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        **options: Any,
    ) -> Signature[Returned_co]:
        """Return a signature with these arguments and ``apply_async`` options."""
        self.check_name()
        return Signature(self, args, kwargs, options, immutable=immutable)

    def map(self, it: Iterable[Any]) -> Signature[list[Any]]:
        """Return the signature of one task that calls this one with each item, and returns the list of results."""
        return mapped("celery.map", self.s(), it)

    def starmap(self, it: Iterable[Sequence[Any]]) -> Signature[list[Any]]:
        """Like ``map``, but each item is a tuple of arguments."""
        return mapped("celery.starmap", self.s(), it)

    def chunks(self, it: Iterable[Sequence[Any]], n: int) -> chunks:
        """Return a group that splits the argument tuples in ``it`` into tasks of ``n`` calls each."""
        return chunks(self.s(), it, n)

    def replace(self, sig: Mapping[str, Any]) -> Any:
        """Send ``sig``, which may be a workflow, in place of this run: ``return self.replace(other.s())``.

        It takes over the run's id and links, and its place in a chain, group or chord. Raises Ignore, which ends the
        run, or the errors of ``apply_async``. An eager run returns the result of ``sig`` instead.
        """
        message = self.request.message
        if message is None or self.request.is_eager:
            return stored_value(Signature(sig, app=self.app).apply())
        node = workflow.with_one_result(workflow.normalize(sig))
        own = {"task_id": message.id, "replaced_task_nesting": message.replaced_task_nesting + 1}
        place = {"chord": message.chord, "group_id": message.group, "group_index": message.group_index}
        next(workflow.last_tasks(node))["options"].update(own, **place)
        links = {"link": message.callbacks, "link_error": message.errbacks, "chain": message.chain}
        workflow.assign_ids(node, message.reply_to or None)
        workflows.send(self.app, workflow.normalize(node, options=links), wholes_of(message))
        raise Ignore(REPLACED)

    def retry(  # noqa: PLR0917 - the order is Celery's
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Unpack[MessageOptions],
    ) -> Retry:
        """Run this task again at ``eta`` or in ``countdown`` seconds (default: ``default_retry_delay``).

        Raises Retry, which makes the worker send the next message. With ``throw=False`` the message is sent immediately
        and the Retry is returned, or raised if sending fails. If no retries are left, raises ``exc``, or
        MaxRetriesExceededError without one. A directly called task cannot be retried, so this raises ``exc``, or the
        Retry without one.
        """
        context = self.request
        check_retry_options(f"task {self.name}, retry", {**options, "countdown": countdown, "max_retries": max_retries})
        if max_retries is not None:
            context.max_retries = max_retries
        if context.called_directly:
            _raise_chained(exc or Retry("Task can be retried", None))
        original_call = context.original_message() or context
        hints = ""
        if self.typed_call is None:
            args, kwargs = inherited_arguments(self.run, original_call.args, original_call.kwargs, args, kwargs)
        else:
            received = attach(original_call.args, original_call.kwargs, original_call.headers)
            args, kwargs = inherited_arguments(self.run, *received, args, kwargs)
            args, kwargs, hints = detach(*self.typed_call.dump_arguments(args, kwargs))
        limit = self.max_retries if max_retries is None else max_retries
        if limit is not None and context.retries >= limit:
            if exc is not None:
                _raise_chained(exc)
            call = f"args:{bounded_repr(args)} kwargs:{bounded_repr(kwargs)}"
            raise MaxRetriesExceededError(f"Can't retry {self.name}[{context.id}] {call}")
        if context.message is not None and is_overridden(self.app, self):
            options["headers"] = self._retry_headers(context, args, kwargs, options)
        if hints or TYPES_HEADER in original_call.headers:  # even if empty, since a retry inherits headers
            options["headers"] = {**(options.get("headers") or {}), TYPES_HEADER: hints}
        when = eta if eta is not None else self.default_retry_delay if countdown is None else countdown
        retry = Retry(exc=exc, when=when, signature={**options, "args": args, "kwargs": kwargs})
        if throw:
            raise retry
        self._send_retry(context, retry)
        report_swallowed(is_retry=True)
        return retry

    def _retry_headers(
        self, context: TaskContext, args: Sequence[Any], kwargs: Mapping[str, Any], options: MessageOptions
    ) -> Mapping[str, Any]:
        """Return the headers that the project's override of ``apply_async`` gives the retry.

        Its changes to the arguments are discarded: it already made them for the first attempt, and they must not be
        applied twice.
        """
        headers = {**context.headers, **(options.get("headers") or {})}
        given = {**options, "headers": headers, "task_id": context.id, "retries": context.retries + 1}
        calls = apply_overrides(self.app, self, SendCall(self.name, args, kwargs, given))
        return (calls[-1].options.get("headers") if calls else None) or headers

    def _send_retry(self, context: TaskContext, retry: Retry) -> None:
        if context.is_eager:
            return  # as in Celery, an eager run is retried only if the Retry is raised
        received = context.original_message()
        if received is None or context.queue is None:
            raise RuntimeError(f"task {self.name}: retry(throw=False) works only in a worker")
        message, _ = retry_message(received, retry, datetime.now(UTC))
        outgoing = self.app.outgoing_retry(message, retry, context.queue)
        try:
            outages.publish(self.app.publisher, [outgoing], self.app.outage_timeout)
        except (PublishError, AppError) as exc:  # the latter if the task's transaction keeps it from a pooled broker
            raise retry from exc  # the worker publishes a raised retry, and keeps trying until it succeeds
        retry.sent = True

    def update_state(self, task_id: str | None = None, state: str | None = None, meta: Any = None) -> None:
        """Store a custom state, such as PROGRESS. ``AsyncResult.result`` then returns ``meta``.

        ``task_id`` defaults to the current run's. A task that is called as a function has none, and stores nothing.
        Raises ValueError if ``state`` is missing, and EncodeError if ``meta`` cannot be encoded.
        """
        if not state:
            raise ValueError(f"task {self.name}: update_state needs a state")
        task_id = task_id or self.request.id
        if not task_id:
            return
        if self.request.is_eager:
            if self.app.eager_results is not None:
                self.app.eager_results.store(ResultMeta(task_id, state, meta))
            return
        message = self.request.message
        if message is not None and message.id == task_id:
            self.app.result_store.store(ResultMeta.of(message, state, meta))
        else:
            self.app.result_store.store(ResultMeta(task_id, state, meta))

    def checkpoint(self, value: Any) -> None:
        """Store how far this task has come, as JSON of up to 64 KiB. Later runs find it in ``request.checkpoint``.

        If the worker is shutting down, this ends the run and requeues the task. In a Django transaction the value is
        stored on commit, and the run continues. Raises EncodeError for an unsuitable value, AppError without a result
        store, and ResultsError if the store stays unavailable.
        """
        self.run_checkpoints.save(self.request, value)

    def send_event(self, type_: str, **fields: Any) -> None:
        """Send an event for this run, such as ``task-progress``, to monitors. The fields must be JSON-serializable.

        Does not block. Does nothing outside a worker.
        """
        self.app.tell_event(type_, {"uuid": self.request.id, **fields})

    def AsyncResult(self, task_id: str) -> AsyncResult[Returned_co]:  # noqa: N802 - Celery's name
        """Return the result of the run with this id."""
        result = self.app.AsyncResult(task_id)
        result.convert_as(self.name)
        return result


def _locations(function: Callable[..., Any]) -> list[str]:
    """Return the ``file:line`` of the function and of the functions in its closure.

    The first alone is not enough: all functions wrapped by a decorator without functools.wraps share it.
    """
    function = inspect.unwrap(function)
    if not hasattr(function, "__code__"):
        return [repr(function)]
    cells = [cell.cell_contents for cell in function.__closure__ or () if cell != EMPTY_CELL]
    codes = [function.__code__, *(cell.__code__ for cell in cells if inspect.isfunction(cell))]
    return [f"{code.co_filename}:{code.co_firstlineno}" for code in codes]


def check_same_function(name: str, sent: Callable[..., Any], registered: Callable[..., Any]) -> None:
    """Raise AppError if ``registered``, which workers run for the task ``name``, differs from ``sent``."""
    if not _is_same(registered, sent):
        raise AppError(
            f"two tasks are named {name!r}, and workers know only the later one: "
            f"{_describe(sent)} was sent, but {_describe(registered)} would run. "
            "Give each its own name: @app.task(name=...)"
        )


def _is_same(one: Callable[..., Any], other: Callable[..., Any]) -> bool:
    """Return True if two same-named functions are equivalent, as after a reload or a second ``create_app()``.

    They are not if a factory or loop gave them different plain values.
    """
    return _captured_values(one) == _captured_values(other)


def _captured_values(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the plain values in the function's closure and defaults, by name."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    code = getattr(function, "__code__", None)
    if code is None:
        return {}
    cells = zip(code.co_freevars, function.__closure__ or (), strict=False)
    enclosed = {name: cell.cell_contents for name, cell in cells if cell != EMPTY_CELL}
    defaults = zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False)
    values = {**enclosed, **dict(defaults), **(function.__kwdefaults__ or {})}
    return {name: plain for name, value in values.items() if (plain := _plain(value)) is not None}


def _plain(value: Any) -> Any:
    """Return ``value`` in a form that stays equal across a module reload; None for mutable and unknown objects."""
    if isinstance(value, Enum):
        return f"{type(value).__qualname__}.{value.name}"
    if isinstance(value, tuple):
        return tuple(map(_plain, value))
    if inspect.isclass(value) or inspect.isfunction(value):
        return f"{value.__module__}.{value.__qualname__}"
    return value if isinstance(value, (str, bytes, int, float)) else None


def _describe(function: Callable[..., Any]) -> str:
    values = ", ".join(f"{name}={bounded_repr(value, 80)}" for name, value in _captured_values(function).items())
    return f"{' '.join(_locations(function))}{' with ' if values else ''}{values}"


def _positional_counts(signature: inspect.Signature) -> range:
    """Return the valid numbers of purely positional arguments. ``Signature.bind`` takes ten times as long."""
    minimum = maximum = 0
    for parameter in signature.parameters.values():
        required = parameter.default is parameter.empty
        if parameter.kind in {parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD}:
            maximum += 1
            minimum += required
        elif parameter.kind is parameter.VAR_POSITIONAL:
            maximum = sys.maxsize - 1
        elif parameter.kind is parameter.KEYWORD_ONLY and required:
            return range(0)
    return range(minimum, maximum + 1)


def _raise_chained(exc: BaseException) -> NoReturn:
    """Raise ``exc``, chained to the exception that is being handled, if any."""
    current = sys.exception()
    if current is exc or current is None:
        raise exc
    raise exc from current


def _task_again(app: Client, name: str, module: str) -> Any:
    """Unpickle a task that is not a module attribute. Pickles refer to this by name. Raises NotRegistered."""
    if name not in app.tasks:
        importlib.import_module(module)
    return app.tasks[name]
