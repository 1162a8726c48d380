import sys
import threading

from greenworker import App

app = App("results", broker=sys.argv[1], results="rpc://")
got = []


def call(number):
    got.append(app.send_task("shop.add", [number, 1]).get(timeout=30) == number + 1)


threads = [threading.Thread(target=call, args=(number,)) for number in range(50)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join(40)
assert got == [True] * 50, got
try:
    app.send_task("shop.fails", ["x"]).get(timeout=30)
except Exception as exc:
    assert type(exc).__name__ == "ShopError" and exc.args == ("x",), exc
else:
    raise AssertionError
app.close()
print("well")
