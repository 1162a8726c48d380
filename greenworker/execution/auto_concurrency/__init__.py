"""The rules that decide how many tasks run at once. Nothing here reads a clock, does I/O or touches the pool.

After changing a rule, run the full tier of ``tests/unit/execution/auto_concurrency/test_live_traffic.py``,
which compares it with a fixed concurrency on generated traffic.
"""
