"""Connection errors say what to do, and connecting keeps its deadline. No broker is needed."""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections.abc import Iterator

import pytest

from greenworker.broker.connection import ConnectionOptions, describe_connect_error
from greenworker.broker.drivers import open_any
from greenworker.errors import BrokerError
from tests.support import speed


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture
def http_port() -> Iterator[int]:
    """A port that responds like an HTTP server."""

    def answer() -> None:
        peer, _ = server.accept()
        with peer:
            peer.recv(100)
            peer.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)
        thread = threading.Thread(target=answer)
        thread.start()
        yield server.getsockname()[1]
        thread.join(10)


def test_unresolvable_host_error_suggests_checking_url_and_dns() -> None:
    with pytest.raises(BrokerError) as caught:
        open_any(["amqp://shop:hunter2@rabbit.invalid//"], ConnectionOptions())
    assert str(caught.value).startswith("broker amqp://shop:***@rabbit.invalid//: host name not found (")
    assert str(caught.value).endswith("): check the name in [broker] url, and this machine's DNS")


def test_non_amqp_port_error_suggests_checking_port(http_port: int) -> None:
    with pytest.raises(BrokerError, match=r"does not speak AMQP: is this the broker's AMQP port \(5672"):
        open_any([f"amqp://127.0.0.1:{http_port}//"], ConnectionOptions())


def test_unresponsive_brokers_share_one_deadline(silent_port: int) -> None:
    url = f"amqp://127.0.0.1:{silent_port}//"
    began = time.monotonic()
    with pytest.raises(BrokerError) as caught:
        open_any([url, url, url], ConnectionOptions(connect_timeout=20), began + 0.6)
    tried = str(caught.value).count("no answer within [broker] connect_timeout: check the host and port")
    assert 1 <= tried <= 3
    speed.at_least(tried, 3, "brokers tried before the deadline")
    took = time.monotonic() - began
    assert took > 0.5
    speed.at_most(took, 1.5, "seconds to give up")


@pytest.mark.parametrize(
    ("code", "cure"),  # the numbers are OpenSSL's X509_V_ERR
    [
        (20, "set [broker] tls_ca to the file with its CA certificate"),
        (10, "renew it, or set this machine's clock"),
        (62, "use a host name from the certificate in [results] url"),
        (92, "Python 3.13 and later require this, regardless of [broker] tls_ca; reissue the CA"),
    ],
)
def test_certificate_error_suggests_fix_for_its_verify_code(code, cure) -> None:
    error = ssl.SSLCertVerificationError(1, "certificate verify failed")
    error.verify_code, error.verify_message = code, "what OpenSSL says"
    reason = describe_connect_error(error, "results")
    assert reason.startswith("its certificate is not trusted (what OpenSSL says): ")
    assert cure in reason
