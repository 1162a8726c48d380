"""Keeps tasks from harming each other.

* ``modes`` reads from the configuration which task names run in child processes, and which in green threads.
* ``children`` runs tasks in child processes.
* ``repairs`` gives each green run its own copy of some state that a child would have had to itself.
* ``advice`` finds out whether a task name could run green. Only the log and the doctor use that.
* ``saved_bars`` keeps an upgrade from turning a task green that an earlier release has found unsafe.
"""
