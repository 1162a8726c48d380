"""The tests of a project whose broker is its development database."""

import sys

import shop
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from django.test.runner import DiscoverRunner


def count_messages():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM greenworker.messages")
        return cursor.fetchone()[0]


class Sending:
    def test_tasks_go_to_the_test_database(self):
        shop.note.delay("first")
        before = count_messages()
        with transaction.atomic():
            shop.note.delay("second")
        self.assertEqual(count_messages(), before + 1)


class InTransaction(Sending, TestCase):
    pass


class Committing(Sending, TransactionTestCase):
    pass


if __name__ == "__main__":
    sys.exit(DiscoverRunner(interactive=False, parallel=int(sys.argv[1])).run_tests(["own_tests"]))
