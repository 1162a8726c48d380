import celery
from celery import chain, chord
from proj import add, app, endless, flaky, total

print(celery.__version__)
results = [
    chain(add.s(1, 2), add.s(3))(),
    chord([add.s(i, i) for i in range(4)], total.s())(),
    flaky.delay(),
    endless.delay(),
    app.send_task("proj.unknown"),
]
for result in results:
    value = result.get(timeout=20, propagate=False)
    print(value if isinstance(value, int) else type(value).__name__)
print(*[answer for node in app.control.ping(timeout=1) for answer in node.values()])
print(len(app.control.inspect().registered() or ()))
