import asyncio

from tests.programs.hub_calls.common import LIB, Store, calls, get_ident, home, runner, variable


def body():
    variable.set("mine")
    store = calls.proxy(Store)
    assert store.place == "here"
    try:
        store.fail()
    except KeyError as exc:
        assert exc.args == ("missing",)
    else:
        raise SystemExit("no KeyError")
    return store.where(asked=1), get_ident()


async def start():
    return await asyncio.to_thread(body)


made, own = runner.run(start())
assert own != home and made == (home if LIB.green else own, 1, "mine"), (made, own, home)
assert type(calls.proxy(Store)) is Store  # in the hub it is the object itself
runner.stop()
calls.close()
calls.close()
print("passed")
