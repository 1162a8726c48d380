"""Custom task classes: options as class attributes, overridden ``run`` and ``__call__``, hooks, registration."""

from __future__ import annotations

from typing import Any

import pytest

from greenworker import App, Retry, Task
from greenworker.app.hooks import ExceptionInfo
from greenworker.app.send.publishers import decode_call
from greenworker.settings.model import Settings, TaskSettings
from tests.support.app.recording import Project


def test_class_attributes_set_task_options(app: App) -> None:
    class Base(Task):
        max_retries = 5
        queue = "slow"
        autoretry_for = (KeyError,)

    class Further(Base):
        default_retry_delay = 1

    @app.task(base=Further, bind=True, default_retry_delay=2)
    def add(self: Task) -> Task:
        return self

    @app.task
    def plain() -> None: ...

    assert add() is add
    assert type(add) is Further
    assert (add.max_retries, add.queue, add.autoretry_for, add.default_retry_delay) == (5, "slow", (KeyError,), 2)
    assert (Further.max_retries, Further.default_retry_delay, Base.default_retry_delay) == (5, 1, None)
    assert (plain.max_retries, plain.queue) == (3, None)
    add.max_retries = 6
    assert (add.max_retries, add.given["max_retries"], Further.max_retries) == (6, 6, 5)


def test_mixin_attributes_set_task_options(app: App) -> None:
    class Patient:
        max_retries = None
        time_limit = 30.0

    class Base(Patient, Task):
        pass

    task = app.task(base=Base, name="shop.patient")(lambda: None)
    assert (task.max_retries, task.time_limit) == (None, 30.0)


def test_class_options_apply_to_sent_messages(project: Project) -> None:
    class Base(Task):
        time_limit = 30.0
        queue = "slow"
        priority = 4
        serializer = "yaml"

    project.app.task(base=Base, name="shop.add")(lambda: None).delay()
    message = project.publisher.last
    assert (message.time_limit, message.priority, message.content_type) == (30.0, 4, "application/x-yaml")
    assert project.publisher.sent[-1].routing_key == "slow"


def test_invalid_class_option_is_rejected(app: App) -> None:
    class Base(Task):
        priority = 256

    with pytest.raises(ValueError, match=r"task shop\.add, priority: expected an integer from 0 to 255"):
        app.task(base=Base, name="shop.add")(lambda: None)


def test_class_based_task_can_be_registered_called_and_sent(project: Project) -> None:
    app = project.app

    class Add(app.Task):  # type: ignore[misc, name-defined]
        max_retries = 1

        def __init__(self) -> None:
            self.seen: list[int] = []
            self.soft_time_limit = 3.0

        def run(self, x: int, y: int = 0) -> int:
            self.seen.append(x)
            return x + y

    class Named(Add):
        name = "shop.named"

    add = app.register_task(Add())
    assert add.name == f"{__name__}.Add"
    assert app.register_task(Named).name == "shop.named"
    assert (add(1, y=2), add.seen, add.max_retries, add.soft_time_limit) == (3, [1], 1, 3.0)
    add.delay(1)
    assert project.publisher.last.task == add.name
    with pytest.raises(TypeError, match="unexpected keyword argument 'z'"):
        add.delay(1, z=3)


def test_invalid_task_classes_are_rejected(app: App) -> None:
    class Empty(app.Task):  # type: ignore[misc, name-defined]
        pass

    class Stranger:
        def run(self) -> None: ...

    for wrong in (Empty(), Stranger(), 7):
        with pytest.raises(TypeError, match="register_task expects a subclass of Task with a run method"):
            app.register_task(wrong)  # type: ignore[arg-type]
    for make in (
        lambda: App("x", task_cls=Stranger),  # type: ignore[arg-type]
        lambda: app.task(base=Stranger)(print),  # type: ignore[arg-type]
        lambda: app.register_task(Stranger),  # type: ignore[arg-type]
    ):
        with pytest.raises(TypeError, match=r"expected a subclass of greenworker\.Task"):
            make()


def test_task_cls_sets_base_class_for_app() -> None:
    class Base(Task):
        max_retries = 9

        def __init__(self) -> None:
            self.named_at_once = self.name

    app = App("shop", task_cls=Base, settings=Settings())
    task = app.task(name="shop.add")(lambda: None)
    assert (type(task), task.max_retries, task.named_at_once) == (Base, 9, "shop.add")
    assert issubclass(app.Task, Base)
    assert app.Task.app is app


class InContext(Task):
    """Wraps each call in a context, as Flask's documentation recommends, and delegates to the base class."""

    inside = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        InContext.inside = True
        try:
            return super().__call__(*args, **kwargs)
        finally:
            InContext.inside = False


def test_custom_call_wraps_body_and_keeps_request(app: App) -> None:
    @app.task(base=InContext, bind=True, name="shop.seen")
    def seen(self: Task) -> list[Any]:
        return [InContext.inside, self.request.called_directly, self.request.id is not None]

    assert seen() == [True, True, False]
    assert seen.apply().get() == [True, False, True]


def test_overridden_hooks_are_detected_at_class_creation(app: App) -> None:
    class Mixin:
        def on_success(self, *told: Any) -> None: ...

    class Base(Mixin, Task):
        def after_return(self, *told: Any) -> None: ...

    class Further(Base):
        pass

    assert Task.hooks == frozenset()
    assert Further.hooks == {"on_success", "after_return"}
    assert app.task(name="shop.plain")(lambda: None).hooks == frozenset()


class Told(Task):
    """Records the arguments of each hook call."""

    def __init__(self) -> None:
        self.told: list[tuple[Any, ...]] = []

    def before_start(self, *told: Any) -> None:
        self.told.append(("before_start", *told))

    def on_success(self, *told: Any) -> None:
        self.told.append(("on_success", *told))

    def on_failure(self, *told: Any) -> None:
        self.told.append(("on_failure", *told))

    def on_retry(self, *told: Any) -> None:
        self.told.append(("on_retry", *told))

    def after_return(self, *told: Any) -> None:
        self.told.append(("after_return", *told))


def test_eager_run_calls_hooks_in_order() -> None:
    app = App("shop", task_cls=Told, settings=Settings(task=TaskSettings(default_retry_delay=0)))

    @app.task(name="shop.add")
    def add(x: int, y: int) -> int:
        return x + y

    add.apply((1,), {"y": 2}, task_id="id-1")
    run = ("id-1", (1,), {"y": 2})
    assert add.told == [("before_start", *run), ("on_success", 3, *run), ("after_return", "SUCCESS", 3, *run, None)]

    @app.task(name="shop.fail", bind=True)
    def fail(self: Task) -> None:
        error = ValueError("no")
        raise error if self.request.retries else self.retry(exc=error)

    fail.apply(task_id="id-2")
    assert [name for name, *_ in fail.told] == [
        "before_start",
        "on_retry",
        "before_start",
        "on_failure",
        "after_return",
    ]
    _, error, task_id, _, _, einfo = fail.told[3]
    assert (repr(error), task_id, einfo.exception, einfo.type) == ("ValueError('no')", "id-2", error, ValueError)
    assert isinstance(einfo, ExceptionInfo)
    assert "in fail" in einfo.traceback == str(einfo)
    assert fail.told[4][1:4] == ("FAILURE", error, "id-2")
    assert isinstance(fail.told[1][1], ValueError)
    assert not isinstance(fail.told[1][5].exception, Retry)


def test_serializer_and_compression_apply_to_messages_and_retries(project: Project) -> None:
    app = project.app
    app.task(name="shop.packed", serializer="msgpack", compression="gzip")(lambda x: x).delay("ü" * 500)
    envelope = project.publisher.sent[-1].envelope
    assert envelope.content_type == "application/x-msgpack"
    assert envelope.headers["compression"] == "application/x-gzip"
    assert len(envelope.body) < 500
    assert project.publisher.last.args == ["ü" * 500]

    task = app.tasks["shop.packed"]
    task.apply_async(("x",), serializer="json", compression=None)
    envelope = project.publisher.sent[-1].envelope
    assert (envelope.content_type, envelope.headers.get("compression")) == ("application/json", None)
    again = app.outgoing_retry(project.publisher.messages[0], Retry(), "celery").envelope
    assert (again.content_type, again.headers["compression"]) == ("application/x-msgpack", "application/x-gzip")


def test_prepare_all_collects_messages_of_overridden_apply_async(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = project.app.task(name="shop.add")(lambda *numbers: sum(numbers))
    assert len(project.app.prepare_all("shop.add", (1,), None, {})) == 1
    send = task.apply_async
    monkeypatch.setattr(task, "apply_async", lambda args, *_, **options: [send((each,)) for each in args])
    made = project.app.prepare_all("shop.add", (1, 2), None, {})
    assert [decode_call(each.envelope)[0] for each in made] == [[1], [2]]
    assert project.app.prepare_all("shop.add", (), None, {}) == []
    assert project.publisher.sent == [], "they are for beat and links to send"
