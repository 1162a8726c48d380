import sys

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver, make_source
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.source import SourceOptions
from greenworker.errors import GreenworkerError
from greenworker.green.backends import get_backend

url = sys.argv[1]
make_driver([url], ConnectionOptions()).publisher(PublisherOptions())
try:
    make_source(url, ConnectionOptions(), print, get_backend("gevent").make_waiter(), SourceOptions()).close()
except GreenworkerError:
    pass  # there is no broker, but all of its code was needed to find that out
drivers = {"amqp", "redis", "sqlite", "kombu"}
print(*drivers & {name.split(".")[2] for name in sys.modules if name.startswith("greenworker.broker.")})
print(*{"redis", "sqlite3"} & {*sys.modules})
