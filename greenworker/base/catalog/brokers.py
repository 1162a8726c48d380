"""The rows for the clients of brokers: amqp, kombu and redis-py."""

from greenworker.base.catalog.integrations import REDIS
from greenworker.base.catalog.rows import Kind, Row, Versions

AMQP = Versions("amqp", "5.1", "5.4")
KOMBU = Versions("kombu", "5.6", "5.7")

# The rows without which a worker cannot use a broker, by the name of its driver
REQUIRED_BY_DRIVER = {
    "amqp": ("kombu", "amqp"),
    "kombu": ("kombu",),
    "postgresql": ("kombu", "kombu_sql"),
    "redis": ("kombu", "redis_sockets", "kombu_redis"),
    "sqlite": ("kombu", "kombu_sql"),
}

ROWS = (
    Row(
        name="amqp",
        kind=Kind.REQUIRED,
        change="A subclass of the connection reads in chunks, and notices alarms and closed channels.",
        reason="py-amqp makes nine system calls for each message.",
        loss="The worker cannot use RabbitMQ",
        code="broker/amqp",
        tested=AMQP,
        private_names={
            "amqp:Channel": "_on_close",
            "amqp:Connection": "_on_blocked _on_unblocked",
            "amqp:Connection()": "_handshake_complete _transport",
        },
        unchecked_names={"amqp.transport:SSLTransport": "_setup_transport"},
    ),
    Row(
        name="kombu",
        kind=Kind.REQUIRED,
        change="The worker looks at a connection without opening it, and tells a handler's errors from the broker's.",
        reason="The public property reconnects.",
        loss="Remote control cannot recover from an outage",
        code="broker/listening.py broker/redis/kombu.py broker/amqp/connection.py",
        tested=KOMBU,
        private_names={"kombu:Connection": "_connection", "kombu:Consumer": "_receive_callback"},
    ),
    Row(
        name="kombu_serializers",
        kind=Kind.BUILT_IN,
        change="JSON takes a faster path, unless the project has registered its own.",
        reason="kombu does not say which functions are registered.",
        loss="A project's own serializer named `json` is ignored: give it another name and content type",
        code="protocol/serialization.py",
        tested=KOMBU,
        optional_names={"kombu.serialization:registry": "_decoders _encoders"},
    ),
    Row(
        name="kombu_environment",
        kind=Kind.BUILT_IN,
        change="In children, kombu detects again whether the process is patched.",
        reason="It caches the answer.",
        loss="Children wait for results as if they were green",
        code="green/leftovers.py",
        tested=KOMBU,
        optional_names={"kombu.utils.compat": "_environment"},
    ),
    Row(
        name="kombu_sql",
        kind=Kind.REQUIRED,
        change="The embedded broker and PostgreSQL are transports of kombu.",
        reason="A transport is written by overriding private methods.",
        loss="The worker cannot use these brokers",
        code="broker/sql/transport.py",
        tested=KOMBU,
        private_names={
            "kombu.transport.virtual:Channel": "_get _inplace_augment_message _new_queue _purge _put _size",
            "kombu.transport.virtual:Channel()": "_active_queues _tag_to_queue",
            "kombu.transport.virtual:QoS": "_delivered _flush",
            "kombu.transport.virtual:Transport": "_deliver",
        },
    ),
    Row(
        name="kombu_redis",
        kind=Kind.REQUIRED,
        change="Remote control closes and interrupts the sockets of kombu's Redis channel.",
        reason="kombu leaks them if Redis is down.",
        loss="The worker cannot use Redis",
        code="broker/redis/kombu.py",
        tested=KOMBU,
        private_names={"kombu.transport.redis:Channel": "_disconnect_pools _get_publish_topic _in_poll"},
    ),
    Row(
        name="kombu_redis_poller",
        kind=Kind.BUILT_IN,
        change="Closed sockets leave kombu's poller.",
        reason="It goes on waiting for their descriptors, which other sockets then get.",
        loss="Remote control may stall after an outage of Redis",
        code="broker/redis/kombu.py",
        tested=KOMBU,
        optional_names={
            "kombu.transport.redis:Channel": "_on_connection_disconnect",
            "kombu.transport.redis:MultiChannelPoller()": "_chan_to_sock _fd_to_chan",
        },
    ),
    Row(
        name="kombu_redis_consumers",
        kind=Kind.BUILT_IN,
        change="Custom consumers take a message and record it in one step.",
        reason="kombu takes two steps.",
        loss="As in Celery, a custom consumer can lose a message when its connection fails",
        code="broker/redis/kombu.py",
        tested=KOMBU,
        private_names={
            "kombu.transport.redis:Channel": "_brpop_read _brpop_start _q_for_pri",
            "kombu.transport.redis:Channel()": "_queue_cycle",
            "kombu.transport.redis:Transport": "_deliver",
        },
        unchecked_names={
            "kombu.transport.redis:Channel": "_flush_brpop_reauth",
            "kombu.transport.redis:Channel()": "_brpop_sent_at",
        },
    ),
    Row(
        name="kombu_sqs",
        kind=Kind.BUILT_IN,
        change="Each SQS queue is polled by itself, and its messages stay invisible while they run.",
        reason="kombu has no public way to poll one queue.",
        loss="Polling is slower, and a task that outlasts the visibility timeout runs again",
        code="broker/kombu/driver.py broker/kombu/sqs.py",
        tested=KOMBU,
        private_names={"kombu.transport.SQS:Channel": "_get_bulk _new_queue"},
    ),
    Row(
        name="kombu_pgmq",
        kind=Kind.BUILT_IN,
        change="Messages to PGMQ always have a delay.",
        reason="PGMQ takes the headers of a topic's message only together with one.",
        loss="Events cannot be sent",
        code="broker/kombu/pgmq_channel.py",
        tested=KOMBU._replace(oldest="5.7"),
        unchecked_names={"kombu.transport.pgmq:Channel": "_pgmq_send_kwargs"},
    ),
    Row(
        name="redis_sockets",
        kind=Kind.REQUIRED,
        change="The worker reads replies from the socket itself, and follows a new master.",
        reason="redis-py has no public name for its socket, or hook for connecting.",
        loss="The worker cannot use Redis",
        code="broker/redis celery_compat/results/async_backends.py",
        tested=REDIS,
        private_names={"redis:Connection": "_connect", "redis:Connection()": "_sock"},
    ),
    Row(
        name="tls_heartbeats",
        kind=Kind.BUILT_IN,
        change="A native thread sends heartbeats over TLS while a task blocks the event loop.",
        reason="A green socket would wait in the blocked hub.",
        loss="A long block costs the connection to the broker",
        code="broker/heartbeat_writer.py",
        optional_names={"ssl:SSLSocket()": "_sslobj"},
    ),
)
