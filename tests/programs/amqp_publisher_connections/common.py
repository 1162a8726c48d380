from tests.support.patched import POOL

if POOL == "gevent":
    import gevent

    spawn, kill = gevent.spawn, lambda greenlet: greenlet.kill(block=False)
else:
    import eventlet

    spawn, kill = eventlet.spawn, lambda greenlet: greenlet.kill()
