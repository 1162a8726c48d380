"""Django's tasks in the transactions of the project's own database. No worker runs."""

from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from shop import tasks


def count_messages():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM greenworker.messages")
        return cursor.fetchone()[0]


class First(TestCase):
    def test_task_is_rolled_back_with_each_test(self):
        for number in 1, 2:
            result = tasks.echo.enqueue("caf\N{LATIN SMALL LETTER E WITH ACUTE} 100% $1")
            self.assertEqual(count_messages(), number)
        result.refresh()
        self.assertEqual((result.status, result.args[0][-7:]), ("READY", "100% $1"))

    test_again = test_task_is_rolled_back_with_each_test


class Transactions(TransactionTestCase):
    def test_task_exists_only_if_its_transaction_commits(self):
        kept = tasks.echo.enqueue()
        with transaction.atomic():
            Group.objects.create(name="lost")
            lost = tasks.echo.enqueue()
            self.assertEqual(count_messages(), 2)
            transaction.set_rollback(True)
        self.assertEqual(count_messages(), 1)
        kept.refresh()
        with self.assertRaises(tasks.exceptions.TaskResultDoesNotExist):
            lost.refresh()

    def test_worker_stores_use_the_test_database_and_let_it_be_dropped(self):
        app = tasks.echo.get_backend().app
        self.assertEqual(app.limits.open_breakers(), {})
        self.assertEqual(app.AsyncResult("unknown").state, "PENDING")
