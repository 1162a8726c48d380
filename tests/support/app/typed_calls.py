"""Right and wrong calls of tasks, for type checkers: they must report the lines that end with "# wrong", and no others.

This file is never executed.
"""

from __future__ import annotations

from typing import Any, assert_type

from greenworker import App, AsyncResult, GroupResult, Signature, Task, group, shared_task

app = App("typed")


class Counted(Task):
    """A task class without type parameters, as in existing user code."""

    max_retries = 5

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> AsyncResult:
        return super().apply_async(args, kwargs, **options)


class Double(Task):
    def run(self, x: int) -> int:
        return 2 * x


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task(bind=True, max_retries=3)
def name(self: Task, greeting: str) -> str:
    return greeting + self.name


@app.task(base=Counted, queue="slow")
def repeat(text: str, times: int = 2) -> str:
    return text * times


@app.task
async def fetch(url: str) -> bytes:
    return url.encode()


@app.task(bind=True)
async def fetch_again(self: Task, url: str) -> bytes:
    return await fetch(url)


@shared_task
def shared(x: int) -> int:
    return x


@app.task
def plain(x, y=1):  # type: ignore[no-untyped-def]
    return x * y


assert_type(add(1, 2), int)
assert_type(add.delay(1, 2), AsyncResult[int])
assert_type(add.delay(1, y=2).get(), int)
assert_type(add.apply_async((1, 2), countdown=3).get(timeout=1), int)
assert_type(add.delay(1, 2).get(propagate=False), Any)
assert_type(add.apply((1, 2)).get(), int)
assert_type(add.s(1).delay(2).get(), int)
assert_type(add.si(1, 2).apply_async().get(), int)
assert_type(name.delay("Hello ").get(), str)
assert_type(repeat.delay("a").get(), str)
assert_type(fetch.delay("http://a").get(), bytes)
assert_type(fetch_again.delay("http://a").get(), bytes)
assert_type(shared.delay(1).get(), int)
assert_type(AsyncResult("1", app).get(), Any)
plain.delay(1)
plain(1, 2) + 1
app.register_task(Double()).delay(1)
app.schedule("nightly", add.s(1, 2), "every 1d")

any_task: Task = add
exact_task: Task[[int, int], int] = add
some_result: AsyncResult[object] = add.delay(1, 2)
signature: Signature = add.s(1)


async def call_directly() -> None:
    assert_type(await fetch("http://a"), bytes)


async def send_and_wait() -> None:
    result = await add.adelay(1, 2)
    assert_type(await result.aget(timeout=1), int)
    assert_type(await result.aget(propagate=False), Any)
    assert_type(result.get(on_message=print), int)
    assert_type(await fetch.aapply_async(("http://a",), countdown=3), AsyncResult[bytes])
    assert_type(await add.s(1).adelay(2), AsyncResult[int])
    assert_type(await group(add.s(1, 2)).aapply_async(), GroupResult)
    async for update in result.aupdates():
        assert_type(update.state, str)
    await add.adelay(1, "a")  # wrong
    await add.aapply_async((1, 2), coundown=3)  # wrong
    await result.arevoke(terminat=True)  # wrong


add("a", 2)  # wrong
add.delay(1, "a")  # wrong
add.delay(1)  # wrong
add.delay(1, 2, z=3)  # wrong
add.si(1)  # wrong
add.apply_async((1, 2), coundown=3)  # wrong
add.delay(1, 2).get().upper()  # wrong
name.delay()  # wrong
name.delay(name, "Hello ")  # wrong
repeat.delay("a", times="b")  # wrong
fetch.delay(1)  # wrong
fetch_again.delay(1)  # wrong
shared.delay("a")  # wrong
