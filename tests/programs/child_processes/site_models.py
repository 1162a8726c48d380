"""A module that can be imported only once Django is set up."""

from django.contrib.contenttypes.models import ContentType


def table(number):
    return f"{ContentType._meta.db_table} {number}"
