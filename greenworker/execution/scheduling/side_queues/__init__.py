"""Side queues: where messages wait on the broker for a limit, for their turn, or during a pause.

A new feature that parks messages needs a row in ``tests/integration/scheduling/test_broker_pressure.py``.
"""
