import sys
from datetime import UTC, datetime

import gevent

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.results.store import ResultsOptions
from greenworker.protocol.results import SUCCESS, ResultMeta
from tests.support.polling import wait_until
from tests.support.servers.proxy import Proxy

port = int(sys.argv[1])
with Proxy(port) as proxy:
    driver = make_driver([f"redis://127.0.0.1:{proxy.port}/0"], ConnectionOptions())
    results = driver.result_store(ResultsOptions(create=True, connections=2))
    results.start()
    for name in ("a", "b"):
        results.store(ResultMeta(name, SUCCESS, name, date_done=datetime.now(UTC)), lambda: None)
    assert results.flush(10)
    proxy.freeze()
    before = proxy.taken
    victim = gevent.spawn(results.get, "a")
    wait_until(lambda: proxy.taken > before, what="the request")
    victim.kill()
    proxy.resume()
    for _ in range(20):
        assert results.get("b").result == "b"
        assert results.get("a").result == "a"
    results.stop()
