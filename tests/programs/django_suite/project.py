"""A Celery project whose task runs some of Django's own tests. Their folder must be on the Python path."""

import os
import sys
import unittest

if os.environ["DATABASE_DRIVER"] == "psycopg2":
    sys.modules["psycopg"] = None  # as if it were not installed: Django prefers it

from celery import Celery
from django.conf import settings

DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "USER": "postgres",
    "HOST": "127.0.0.1",
    "PORT": os.environ["DATABASE_PORT"],
}
settings.configure(
    DATABASES={"default": {**DATABASE, "NAME": "default"}, "other": {**DATABASE, "NAME": "other"}},
    SECRET_KEY="only for tests",
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    USE_TZ=False,
)

import runtests
from django.db import connections, transaction
from django.test.runner import DiscoverRunner

LABELS = os.environ["LABELS"].split()
runtests.setup_run_tests(0, None, None, LABELS)
app = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])


class Result(unittest.TextTestResult):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.passed = []

    def addSuccess(self, test):  # noqa: N802
        self.passed.append(test.id())

    def startTest(self, test):  # noqa: N802
        """Begin as a task that has used only the ORM. Otherwise the first raw SQL would pin one session for good."""
        super().startTest(test)
        for alias in getattr(test, "databases", ()):
            if not connections[alias].in_atomic_block:
                connections[alias].close()
                with transaction.atomic(using=alias):
                    pass


class Runner(DiscoverRunner):
    def get_resultclass(self):
        return Result

    def suite_result(self, suite, result, **kwargs):
        return result


@app.task(name="run_tests")
def run_tests():
    """Return the ids of the tests that passed, and the traceback of each that did not."""
    result = Runner(verbosity=0, interactive=False, parallel=1).run_tests(LABELS)
    failed = {getattr(test, "test_case", test).id(): text for test, text in result.errors + result.failures}
    return result.passed, failed
