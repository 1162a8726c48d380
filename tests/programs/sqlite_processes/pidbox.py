import sys

import kombu
from kombu.pidbox import Mailbox

import greenworker.broker.sqlite  # noqa: F401 - registers the transport

with kombu.Connection(f"sqlite:///{sys.argv[1]}", transport_options={"create": True}) as connection:
    mailbox = Mailbox("test", type="fanout", connection=connection, queue_expires=2.0)
    node = mailbox.Node(sys.argv[2], channel=connection.channel(), handlers={"ping": lambda state: sys.argv[2]})
    node.listen()
    print("ready", flush=True)
    while True:
        try:
            connection.drain_events(timeout=1.0)
        except TimeoutError:
            pass
