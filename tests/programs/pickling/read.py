import pickle
import sys

things = pickle.load(sys.stdin.buffer)
import shop
from shop import app, other

add, shared, doubled, a, b, signature, there, result, another, its_app, delay = things
assert add is shop.add and shared is shop.shared and doubled is shop.doubled and [a, b] == shop.made
assert its_app is app and delay == add.delay
assert (signature._app(), there._app(), result.app, another.app) == (app, other, app, other)
assert (signature(), doubled(2), b(2), result.id) == (1, 4, "bb", "an-id")
