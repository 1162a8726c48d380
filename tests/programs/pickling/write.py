import pickle
import sys

from shop import add, add_there, app, doubled, made, other, shared

result = app.AsyncResult("an-id")
failed = made[0].apply((None,))  # its traceback has frames
assert failed.failed() and not pickle.loads(pickle.dumps(failed)).successful()
things = [add, shared, doubled, *made, add.s(1), add_there.s(1), result, other.AsyncResult("another"), app, add.delay]
sys.stdout.buffer.write(pickle.dumps(things, int(sys.argv[1])))
