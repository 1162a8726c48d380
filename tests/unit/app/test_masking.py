"""Arguments with names such as ``password`` are masked in the texts of Celery's senders and of ours."""

from __future__ import annotations

import builtins
import json
import sys
import tracemalloc
from urllib.parse import urlencode

import pytest
from celery.utils.saferepr import saferepr
from hypothesis import example, given
from hypothesis import strategies as st

from greenworker import App
from greenworker.app.masking import MaskedCall, mask_arguments
from greenworker.cli.commands.events import _masked, format_event
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.redaction import mask_error, mask_secrets
from greenworker.settings import load_settings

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


@pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no frozendict")
def test_a_secret_in_a_frozendict_is_masked():
    message = TaskMessage(id="1", task="shop.log_in", kwargs={"login": builtins.frozendict(password="s3cret-word")})
    call = MaskedCall(App("shop", set_as_current=False), message)
    assert call.texts(100)[1] == "{'login': {'password': '***'}}"
    assert call.error("s3cret-word is wrong") == "*** is wrong"


def test_masking_can_be_turned_off():
    settings = load_settings(environ={"GREENWORKER_TASK_MASK_ARGUMENTS": "no"})
    app = App("shop", settings=settings, set_as_current=False)
    assert mask_arguments(app, "shop.login", "{'token': 'x'}") == "{'token': 'x'}"


def test_an_apostrophe_hides_no_other_argument():
    assert mask_secrets(r"('O\'Brien', 'hunter2', 7)", ["user", "password", "order"]) == r"('O\'Brien', '***', 7)"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot reach postgresql://ann:s3/cr@t@db/shop", "cannot reach postgresql://ann:***@db/shop"),
        ("fatal: https://s3cret@example.org/a", "fatal: https://***@example.org/a"),
        ("with url: /a?page=2&api_key=s3cret (refused)", "with url: /a?page=2&api_key=*** (refused)"),
        ("bad dsn: host=db password=s3cret port=1", "bad dsn: host=db password=*** port=1"),
        ("Can't retry a.b[1] args:('s3cret',) kwargs:{}\nnext", "Can't retry a.b[1]\nnext"),
        (r"""Error('Can\'t retry a.b[1] args:("s3cret",)')""", r"Error('Can\'t retry a.b[1]"),
        ("refused {'token': 's3cret\nValueError: no", "refused {'token': '***'\nValueError: no"),
    ],
)
def test_errors_are_masked(text, expected):
    assert mask_error(text) == mask_error(expected) == expected


def test_source_lines_and_plain_urls_stay_readable():
    text = '  if kind == "token":\n    login(user, password=password)\nOSError: http://h:80/@u?page=2'
    assert mask_error(text) == text


@pytest.mark.parametrize("describe", [saferepr, bounded_repr])
@pytest.mark.parametrize("value", ["it's\nhere", "né" * 2_000, [f"order-{n}" for n in range(500)], {"a": {"b": [1.5]}}])
def test_a_senders_default_text_hides_nothing(describe, value):
    message = TaskMessage("1", "shop.mail", args=[value], argsrepr=describe((value,), 1024))
    call = MaskedCall(App("shop", set_as_current=False), message, ["body"])
    assert call.replacements() == {}
    assert call.error(f"bad: {value}") == f"bad: {value}"


def test_a_secret_is_masked_before_the_text_is_shortened():
    message = TaskMessage("1", "shop.mail", args=["https://ann:s3cret-and-long@example.org"])
    assert MaskedCall(App("shop", set_as_current=False), message, ["url"]).texts(24)[0] == "['https://ann:***@exa..."


def test_printed_events_are_masked():
    event = {"type": "task-failed", "name": "shop.pay", "args": "('s3cret',)", "kwargs": "{'token': 's3cret'}"}
    event["exception"] = "OSError('https://ann:s3cret@example.org')"
    assert "s3cret" not in f"{_masked(App('shop', set_as_current=False), event)} {format_event(event)}"


@pytest.mark.parametrize("secret", ["k3y+/=k3y", "pässwort 1", "s3cret-" + "0123456789" * 30])
def test_a_secret_is_masked_however_an_error_escapes_or_cuts_it(secret):
    forms = urlencode({"k": secret}), json.dumps(secret), repr(secret.encode()), f"{secret:.200}..."
    assert mask_error(" ".join(forms), [secret]) == """k=*** "***" b'***' ***..."""


def test_only_as_much_of_a_large_secret_is_escaped_as_the_error_could_repeat():
    secret = "".join(f"{number} /" for number in range(400_000))
    tracemalloc.start()
    try:
        masked = mask_error(f"refused: {secret[:100]}, and {urlencode({'q': secret[:50]})}", [secret])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert masked == "refused: ***, and q=***"
    assert peak < len(secret) / 10
