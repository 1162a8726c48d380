"""Decides whether a task name runs in child processes or in green threads.

Read it in this order:

* ``verdicts`` lists the places and their causes, and ``decisions`` has the one function that changes a verdict.
* ``table`` holds a worker's verdicts. ``verdict_history``, ``verdict_file`` and ``footprints`` carry them across
  deploys.
* ``evidence`` follows the runs and proposes verdicts, with ``profiles``, ``blocks``, ``failures``, ``leaks`` and
  ``saturation``.
* ``candidates`` and ``examiners`` are the way to green threads, and ``head_start`` covers the first run there.
* ``modes``, ``task_code`` and ``refreshes`` say what the settings and the code show before any run.
"""
