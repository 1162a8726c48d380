"""A project's tests, for pytest and for Django's runner. Some call their tasks, and some run them eagerly."""

import unittest

import habits

NAMES = sorted(name for name in habits.app.tasks if name.startswith("habits."))


class Habits(unittest.TestCase):
    def test_calls(self):
        for name in NAMES[::2]:
            for number in range(4):
                habits.app.tasks[name](f"secret {number} of {name}")

    def test_eager_runs(self):
        for name in NAMES[1::2]:
            for number in range(4):
                habits.app.tasks[name].apply([f"secret {number} of {name}"]).get()
