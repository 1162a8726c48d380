"""A Django backend whose password changes, like those for IAM."""

from pathlib import Path

from django.db.backends.postgresql import base


def token():
    return Path("token").read_text()


class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        return {**super().get_connection_params(), "password": token()}
