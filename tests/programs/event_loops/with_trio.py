import trio

try:
    trio.run(trio.sleep, 0)
except RuntimeError as exc:
    assert "pool = threads" in str(exc)
else:
    raise SystemExit("it ran")
