"""A unit for ``celery multi`` and its variables, with the keys and variable names that Celery's manual recommends."""

MULTI_COMMANDS = """\
ExecStart=/bin/sh -c '${CELERY_BIN} -A $CELERY_APP multi start $CELERYD_NODES \\
    --pidfile=${CELERYD_PID_FILE} --logfile=${CELERYD_LOG_FILE} --loglevel="${CELERYD_LOG_LEVEL}" $CELERYD_OPTS'
ExecStop=/bin/sh -c '${CELERY_BIN} multi stopwait $CELERYD_NODES --pidfile=${CELERYD_PID_FILE}'
"""

MULTI_VARIABLES = """\
CELERY_BIN="/usr/local/bin/celery"
CELERY_APP="proj"
CELERYD_NODES="w1"
CELERYD_OPTS="--time-limit=300 --concurrency=8"
# Celery replaces %n and %I.
CELERYD_PID_FILE="/var/run/celery/%n.pid"
CELERYD_LOG_FILE="/var/log/celery/%n%I.log"
CELERYD_LOG_LEVEL="INFO"
"""


def multi_unit(user: str, directory: object, variables: object) -> str:
    """Return the unit. ``variables`` is the path of its environment file."""
    return (
        "[Unit]\nDescription=The old workers\nAfter=network.target\n\n"
        f"[Service]\nType=forking\nUser={user}\nEnvironmentFile={variables}\nWorkingDirectory={directory}\n"
        f"{MULTI_COMMANDS}Restart=always\n\n"
        "[Install]\nWantedBy=multi-user.target\n"
    )
