import sys

from greenworker.broker.connection import LoginRefusedError
from tests.programs.amqp_common import refusal

port, free = sys.argv[2:]
wrong = refusal(f"amqp://guest:s3cr3t@127.0.0.1:{port}//")
assert isinstance(wrong, LoginRefusedError) and "check the user and password in [broker] url" in str(wrong), wrong
nowhere = refusal(f"amqp://guest:guest@127.0.0.1:{port}/nosuch")
assert isinstance(nowhere, LoginRefusedError) and "virtual host" in str(nowhere) and "nosuch" in str(nowhere), nowhere
away = refusal(f"amqp://guest:s3cr3t@127.0.0.1:{free}//")
assert not isinstance(away, LoginRefusedError) and "is the broker running, and is the port right" in str(away), away
unread = refusal("amqp://guest:s3cr3t@127.0.0.1:s3cr3t//")
assert "expected scheme://user:password@host:port/vhost" in str(unread), unread
tls = refusal(f"amqps://guest:s3cr3t@127.0.0.1:{port}//")
assert "TLS" in str(tls), tls
for error in (wrong, nowhere, away, unread, tls):
    assert "s3cr3t" not in str(error), error
