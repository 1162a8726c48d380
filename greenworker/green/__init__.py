"""Green threads. No other part of greenworker refers to gevent or eventlet."""
