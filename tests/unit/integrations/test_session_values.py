"""Which queries may read a value that earlier statements have left in a shared session."""

import pytest
from django.db import NotSupportedError

from greenworker.integrations.django.session_values import Trail

NEW, USED = "a new session", "a session that another task has used"
INSERT, SELECT, UPDATE = "insert into a values (1)", "select * from a", "update a set b = 1"


def run(*steps):
    trail = Trail()
    for step in steps:
        if step in (NEW, USED):
            trail.change_session(is_used=step == USED)
        elif trail.add(step):
            trail.check(step, "shop.tasks")


@pytest.mark.parametrize(
    ("setter", "reader"),
    [
        (INSERT, "select lastval()"),
        (INSERT, "select pg_catalog.currval ('a_id_seq')"),
        (INSERT, "insert into b values (last_insert_id())"),
        (INSERT, "select @@identity"),
        (INSERT, "select scope_identity()"),
        (INSERT, "select a_seq.currval from dual"),
        ("select nextval('a_id_seq')", "select currval('a_id_seq')"),
        ("\n with new as (insert into a values (1)) select 1", "select lastval()"),
        ("update a set b = last_insert_id(b + 1)", "select last_insert_id()"),
        (SELECT, "select found_rows()"),
        (UPDATE, "select row_count()"),
        (UPDATE, "show warnings"),
    ],
)
def test_a_value_is_read_only_where_the_task_has_set_it(setter, reader):
    run(USED, setter, reader)
    for later in NEW, USED:
        with pytest.raises(NotSupportedError, match=r"in shop\.tasks .* share_database_connections = no"):
            run(NEW, setter, later, reader)


@pytest.mark.parametrize(
    "steps",
    [
        (USED, "select lastval()"),
        (USED, UPDATE, "select lastval()"),
        (NEW, INSERT, USED, INSERT, "select currval('a_id_seq')"),
        (NEW, SELECT, USED, UPDATE, "select found_rows()"),
    ],
)
def test_other_statements_do_not_make_a_value_the_tasks_own(steps):
    with pytest.raises(NotSupportedError):
        run(*steps)


@pytest.mark.parametrize(
    "steps",
    [
        (NEW, "select lastval()"),  # the server's answer is that of prefork
        (NEW, SELECT, USED, INSERT, "select lastval()"),
        (USED, "insert into a values (1); select lastval()"),
        (NEW, INSERT, USED, 'select "row_count", "found_rows", "lastval" from a where b @@ c'),
    ],
)
def test_harmless_queries_pass(steps):
    run(*steps)
