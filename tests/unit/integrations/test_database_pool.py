"""The pool of Django's connections. Its scenarios with a real server are in ``django_scenes``."""

from greenworker.integrations.django.database_pool import CHECK_INTERVAL, MAX_IDLE

POSTGRES_WAIT = 5.0  # seconds for which DROP DATABASE waits for the other sessions to end


def test_an_idle_session_is_closed_before_drop_database_gives_up() -> None:
    assert MAX_IDLE + CHECK_INTERVAL < POSTGRES_WAIT
