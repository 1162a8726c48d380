"""``pydantic=True`` from the caller to a worker and back, and the same calls in eager mode."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from dataclasses import replace

import pytest

from greenworker import chord, group
from greenworker.errors import ConversionError
from tests.support.app.typed_tasks import (
    Charge,
    Invoice,
    Item,
    Patch,
    Refund,
    Size,
    app,
    bill,
    describe,
    merge,
    refund,
    remind,
    total,
    undo,
    untyped,
    wrong,
)
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.tiers import quick_only

CASES = [f"{broker}-{isolation}" for broker in BROKERS for isolation in ("green", "process")]
ITEMS = [Item(priceCents=3), Item(priceCents=4)]


@pytest.fixture(scope="module", params=quick_only(CASES, "redis-green", "sqlite-process"))
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    broker, isolation = request.param.split("-")
    results = True if broker == "sqlite" else "redis"
    scene = open_module_scene(broker, app="tests.support.app.typed_tasks:app", results=results)
    with scene.worker(task={"isolation": isolation}), app.lent(scene.client.settings):
        yield scene


@pytest.fixture(params=[False, True], ids=["worker", "eager"])
def both_modes(request: pytest.FixtureRequest, scene: Scene) -> Iterator[None]:
    with app.lent(replace(app.settings, task=replace(app.settings.task, always_eager=request.param))):
        yield


@pytest.mark.usefixtures("both_modes")
def test_arguments_and_results_are_converted() -> None:
    result = bill.apply_async((ITEMS,), {"size": Size.LARGE}, priority=3)
    assert result.get(20) == result.result == Invoice(14)
    assert merge.delay(Invoice(1), Invoice(2), invoices=Invoice(3)).get(20) == Invoice(6)
    assert bill.bulk([(ITEMS,)])[0].get(20) == Invoice(7)
    assert remind.delay(Invoice(1)).get(20) == Invoice(6)


@pytest.mark.usefixtures("both_modes")
def test_async_callers() -> None:
    async def call() -> None:
        result = await bill.adelay(ITEMS)
        assert await result.aget(20) == Invoice(7)
        result = await (bill.s(ITEMS) | merge.s(Invoice(1))).aapply_async()
        assert await result.aget(20) == Invoice(8)
        with pytest.raises(ConversionError, match="size"):
            await bill.aapply_async((ITEMS, 3))

    asyncio.run(call())


@pytest.mark.usefixtures("both_modes")
def test_workflows() -> None:
    assert (bill.s(ITEMS) | merge.s(Invoice(1)) | merge.s(tip=Invoice(2))).delay().get(20) == Invoice(10)
    assert (untyped.s(1) | bill.si(ITEMS) | untyped.s()).delay().get(20) == {"cents": 7}
    assert group(bill.s(ITEMS), merge.s()).delay().get(20) == [Invoice(7), Invoice(0)]
    later_chord = bill.s(ITEMS) | chord([merge.s(Invoice(1)), bill.si(ITEMS)], total.s(Invoice(5)))
    assert later_chord.delay().get(20) == Invoice(20)
    assert bill.map([ITEMS]).delay().get(20) == [{"cents": 7}]
    assert merge.chunks([(Invoice(1), Invoice(2))], 1).delay().get(20) == [[{"cents": 3}]]


@pytest.mark.usefixtures("both_modes")
def test_invalid_result_fails_without_retries() -> None:
    with pytest.raises(ConversionError, match=r"result\.cents: .*integer"):
        wrong.delay().get(20)


def test_client_without_the_models_uses_json(scene: Scene) -> None:
    result = scene.call("bill", [{"priceCents": 3, "due": "2031-01-01"}, {"cents": 1}], 2)
    assert result.get(20) == {"cents": 8}
    assert pickle.loads(pickle.dumps(bill.AsyncResult(result.id))).get(20) == Invoice(8)


def test_invalid_message_fails_without_retries(scene: Scene) -> None:
    with pytest.raises(ConversionError, match=r"items\.0\.due: .*date"):
        scene.run("bill", [{"cents": 1, "due": "soon"}])
    with pytest.raises(ConversionError, match=r"missing .* 'items'"):
        scene.run("bill")


def test_invalid_value_from_previous_step_fails_the_chain(scene: Scene) -> None:
    with pytest.raises(ConversionError, match=r"invoices\.cents: Field required"):
        (untyped.s({}) | merge.s() | untyped.s()).delay().get(20)


def test_inline_errback_gets_objects(scene: Scene) -> None:
    result = wrong.apply_async(link_error=refund.s(invoice=Invoice(9)))
    assert scene.wait_notes(1, result)[0]["cents"] == 9


@pytest.mark.usefixtures("both_modes")
def test_classes_and_unset_fields_survive_retries_and_workflows() -> None:
    changes = (Refund(order=1), Charge(order=1), Patch(name="x"))
    expected = ["Refund {'order': 1}", "Charge {'order': 1}", "Patch {'name': 'x'}"]
    assert describe.delay(2, *changes).get(20) == expected
    assert (untyped.s(1) | untyped.s() | describe.s(*changes)).delay().get(20) == expected
    assert chord([untyped.s(1)], describe.si(0, *changes)).delay().get(20) == expected
    assert (untyped.s(0) | group(describe.s(*changes), describe.s())).delay().get(20) == [expected, []]
    assert describe.chunks([(0,), (0, *changes)], 2).delay().get(20) == [[[], expected]]


def test_inline_errback_gets_the_class_that_was_sent(scene: Scene) -> None:
    result = wrong.apply_async(link_error=undo.s(Refund(order=1)))
    assert scene.wait_notes(1, result)[0]["kind"] == "Refund"
