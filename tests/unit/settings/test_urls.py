"""URLs of brokers and results: accepted, refused, split, and masked."""

from __future__ import annotations

import pytest
from kombu.transport import TRANSPORT_ALIASES

from greenworker.settings import load_settings
from greenworker.settings.command_line import settings_warnings
from greenworker.settings.secrets import mask, mask_url
from greenworker.settings.urls import BROKER_URLS, BROKERS, RESULTS_URL


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("amqp://user:pw@host//", "amqp://user:***@host//"),
        ("amqp://user:p@w:x/y#z@host:5672/v", "amqp://user:***@host:5672/v"),
        ("amqp://user@host//", "amqp://***@host//"),
        ("amqp://token:@host//", "amqp://***@host//"),
        ("redis://host/0?password=p:w@x", "redis://***"),
        ("redis://user:pw@host:6379/0?password=p@w", "redis://***"),
        ("redis://:pw@host/0", "redis://:***@host/0"),
        ("amqp://host:5672/v", "amqp://host:5672/v"),
        ("amqp://[::1]:5672/v", "amqp://[::1]:5672/v"),
        ("amqp://user:password", "amqp://user:***"),
        ("amqp://u:a@h1:1;u:b@h2:2/v", "amqp://u:***@h2:2/v"),
        ("redis://h/0?password=pw&ssl=x", "redis://h/0?password=***&ssl=***"),
        ("redis://h/0?pw", "redis://h/0?***"),
        ("amqp://h/v#pw", "amqp://h/v#***"),
        ("sqlite:////var/lib/broker.db", "sqlite:////var/lib/broker.db"),
        ("azureblockblob://AccountName=a;AccountKey=ab/cd==;EndpointSuffix=x", "azureblockblob://***"),
        ("hunter2", "***"),
        ("", ""),
    ],
)
def test_mask_url(url: str, masked: str) -> None:
    assert mask_url(url) == masked


def test_mask_handles_none_tuples_and_other_values() -> None:
    assert mask(None) == ""
    assert mask(("amqp://u:p@a", "amqp://b")) == "amqp://u:***@a amqp://b"
    assert mask(5) == "***"


def test_every_transport_of_kombu_is_known() -> None:
    assert {scheme.lower() for scheme in TRANSPORT_ALIASES} <= {
        scheme for broker in BROKERS for scheme in broker.schemes
    }


@pytest.mark.parametrize(
    "url",
    [
        "amqp://",
        "amqp://h:1",
        "amqp://h:65535/v",
        "amqp://u:a:b,c;d@h:5672",
        "redis://h1:1,h2:2/0",
        "amqp://u:a***b@h",
        "amqp://u:%2A%2A%2A@h",
        "amqp://h/***v",
        "amqp://h",
        "amqps://u:p@h:5671/v",
        "amqp://u:p@a:1;u:q@b:2/v",
        "shop.transport:Mine://x",
        "memory://",
    ],
)
def test_broker_url_is_accepted(url: str) -> None:
    assert BROKER_URLS.parse(url) == (url,)


@pytest.mark.parametrize(
    "url",
    [
        "h",
        "amqp:/h",
        "ampq://h",
        "amqp://u:hunter2",
        "amqp://u:p@h:port/v",
        "amqp://u:hunter2/x@h",
        "amqp://u:hunter2@h:",
        "amqp://u:hunter2@h:0",
        "amqp://u:hunter2@h:65536",
        "amqp://u:hunter2@h:99999//",
        "amqp://u:hunter2@h:-1",
        "redis://u:hunter2@h1:1,h2:99999/0",
        "redis://u:hunter2@h1:abc;h2:2/0",
        "redis://u:p@h/hunter2",
        "sentinel://u:hunter2@h/0",
        "sqlite:///relative.db",
        "sqlite://",
        "sqlite:////folder/",
        "://h",
    ],
)
def test_broker_url_is_refused_without_being_shown(url: str) -> None:
    with pytest.raises(ValueError, match=r"\bfile\b|\bURL\b") as caught:
        BROKER_URLS.parse(url)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "amqp://u:hunter2@host//",
        "amqp://token@host",
        "amqp://u:p@h/v?login=secret&ssl=1",
        "amqp://u:p@h/v#secret",
        "amqp://a ; amqp://u:p@b/",
    ],
)
def test_a_masked_url_is_refused(url: str) -> None:
    """Masked output from print-config or logs is rejected on load, instead of failing obscurely at login."""
    with pytest.raises(ValueError, match="got a masked value"):
        BROKER_URLS.parse(" ".join(mask_url(part) for part in url.split(" ; ")))
    BROKER_URLS.parse(url)


def test_a_masked_results_url_is_refused() -> None:
    with pytest.raises(ValueError, match="got a masked value"):
        RESULTS_URL.parse("sqlite:////srv/results.db?mode=***")


@pytest.mark.parametrize(
    "url",
    [
        "redis://h",
        "rediss://u:p@h:6380/1",
        "redis+socket:///run/redis.sock",
        "sentinel://h;h:2?master_name=m",
        "rpc://",
    ],
)
def test_results_url_is_accepted(url: str) -> None:
    assert RESULTS_URL.parse(url) == url


@pytest.mark.parametrize("url", ["amqp://h", "sqlite:///r.db", "nothing"])
def test_results_url_is_refused(url: str) -> None:
    with pytest.raises(ValueError, match="sqlite"):
        RESULTS_URL.parse(url)


def test_a_backend_that_only_celery_has_is_refused_with_advice() -> None:
    with pytest.raises(ValueError, match="CELERY_RESULT_BACKEND") as caught:
        RESULTS_URL.parse("db+postgresql://u:hunter2@h/d")
    assert "hunter2" not in str(caught.value)


def test_ignored_url_parameters_cause_warning() -> None:
    url = "amqp://u:a%3Fb@host/v?heartbeat=5&connection_attempts=3 redis://host?ssl_cert_reqs=none&foo=1"
    settings = load_settings(overrides={("broker", "url"): url}, environ={})
    [text] = [text for text in settings_warnings(settings) if "effect" in text]
    assert text.startswith("[broker] url: no effect: connection_attempts, foo; the supported URL parameters are")


@pytest.mark.parametrize(
    "text",
    [
        "amqp://a//,amqp://b//",
        "amqp://a//, amqp://b//",
        "amqp://u:hunter2@a/v,\namqp://u:hunter2@b/v",
        "redis://:hunter2@a/0,redis://:hunter2@b/0",
    ],
)
def test_brokers_separated_by_commas_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="separated by whitespace or ';'") as raised:
        BROKER_URLS.parse(text)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("url", ["amqp://u:a,b@h/v,w", "mongodb://a:1,b:2/db", "sentinel://a,b/0?master_name=m"])
def test_a_comma_within_one_url_is_accepted(url: str) -> None:
    assert BROKER_URLS.parse(url) == (url,)


@pytest.mark.parametrize("separator", [",", ";"])
def test_several_result_stores_are_refused(separator: str) -> None:
    with pytest.raises(ValueError, match="one URL, not several"):
        RESULTS_URL.parse(f"redis://:p@a/0{separator}redis://:p@b/0")
