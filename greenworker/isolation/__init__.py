"""Keeps tasks from harming each other.

* ``children`` runs tasks in child processes.
* ``placement`` decides which task names run there, and which in green threads.
* ``repairs`` gives each green run its own copy of some state that a child would have had to itself.
"""
