"""Keeps tasks from harming each other.

* ``modes`` reads from the configuration which task names run in child processes, and which in green threads.
* ``children`` runs tasks in child processes.
* ``repairs`` gives each green run its own copy of some state that a child would have had to itself.
"""
