import logging.handlers
import sys
import threading

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from greenworker.broker.listener import Listener
from tests.programs.amqp_common import URL
from tests.support.polling import wait_until

errors = []
threading.excepthook = lambda args: errors.append(args.exc_value)
told = logging.handlers.BufferingHandler(100)
logging.getLogger().addHandler(told)
listener = Listener(lambda: open_any([URL], ConnectionOptions(tls_ca=sys.argv[2])))
listener.start()
wait_until(lambda: listener.listening, 30.0)
listener.stop()
assert errors == [] == told.buffer, (errors, told.buffer)
