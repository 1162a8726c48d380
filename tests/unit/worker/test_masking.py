"""Arguments with names such as ``password`` are masked in the texts of Celery's senders and of ours."""

from __future__ import annotations

import pytest
from celery.utils.saferepr import saferepr
from hypothesis import example, given
from hypothesis import strategies as st

from greenworker import App
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.redaction import mask_secrets
from greenworker.settings import load_settings
from greenworker.worker.masking import mask_arguments

AWKWARD = st.text("'\"\\,: ()[]{}\na", max_size=5)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("([1, 2], 'x', 3)", "([1, 2], '***', 3)"),
        ("('ann',) {'max_tokens': 5, 'token_id': 1}", "('ann',) {'max_tokens': 5, 'token_id': 1}"),
        ("{'headers': {'X-Api-Key': 'x'}, 'n': 1}", "{'headers': {'X-Api-Key': '***'}, 'n': 1}"),
        ("{'credentials': {'a': [1, 2]}, 'n': 1}", "{'credentials': '***', 'n': 1}"),
        ("{'accessToken': 'cut, of...", "{'accessToken': '***'"),
        ("(['https://u:x@y@h/', 'http://h:80/@u'],)", "(['https://u:***@h/', 'http://h:80/@u'],)"),
        ("(Login(password='x', n=1),)", "(Login(password='***', n=1),)"),
    ],
)
def test_only_secrets_are_masked(text, expected):
    assert mask_secrets(text, ["user", "password"]) == expected


@example(bounded_repr, "'\\", "", "")
@given(st.sampled_from([saferepr, bounded_repr]), AWKWARD, AWKWARD, AWKWARD)
def test_quotes_and_backslashes_reveal_nothing(describe, user, before, after):
    secret = f"{before}s3cret{after}"
    text = f"{describe((user, secret))} {describe({'user': user, 'token': secret, 'password': secret})}"
    assert "s3cret" not in mask_secrets(text, ["user", "password"])


def test_masking_can_be_turned_off():
    settings = load_settings(environ={"GREENWORKER_TASK_MASK_ARGUMENTS": "no"})
    app = App("shop", settings=settings, set_as_current=False)
    assert mask_arguments(app, "shop.login", "{'token': 'x'}") == "{'token': 'x'}"


def test_an_apostrophe_hides_no_other_argument():
    assert mask_secrets(r"('O\'Brien', 'hunter2', 7)", ["user", "password", "order"]) == r"('O\'Brien', '***', 7)"
