"""The Redis broker. It uses kombu's keys and message format, so greenworker and Celery can share queues.

Unlike kombu, it renews the lease on a message for as long as its task is waiting or running.
"""
