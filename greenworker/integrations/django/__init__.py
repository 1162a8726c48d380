"""Limits or shares Django's database and cache connections among tasks, and releases them after each.

Django keeps a connection per thread, and therefore per green thread. A thousand tasks would open a thousand, while
PostgreSQL allows a hundred by default. So a task waits for a permit before it connects, and by default keeps its
session until it ends. We cannot see what triggers and stored functions leave in a session, so only with the operator's
``share_database_connections`` does a task borrow one for just a query or a transaction::

    order = Order.objects.get(pk=1)  # waits for a permit, borrows a session, and gives both back
    requests.post(order.url)  # holds neither

``connections`` sets this up. It mixes ``limited_connections`` or ``pooled_connection`` into Django's classes, which ask
the worker's ``database_pool``. ``database_limits`` and ``database_servers`` decide how large that pool may be.

Terms:

* A *connection* is Django's DatabaseWrapper. Each thread has one for each *alias*, which is a key of DATABASES.
* A *session* is a real connection to a *server*, opened by a *driver* such as psycopg. Django keeps the driver's object
  in the attribute ``connection.connection``.
* A *lease* is one connection's use of one session, from borrowing it until giving it back. Meanwhile the connection
  is a *holder*.
* A session is *touched* once a task may have left state in it, as with ``SET search_path``. It is then not shared, but
  *pinned*: it stays with its task until the connection is closed. The *toucher* is the cause, in words for the log.
* A *permit* is one thread's right to hold a session of each database.
* A *run* is the worker's record of one execution of a task.
* A *borrower* is a task together with its threads. It is *admitted* while any of them has a permit. The pool's *limit*
  is the number of borrowers that it admits.
* The pool *stalls* if no permit changes hands for a while. That may be a deadlock, so it admits a few more borrowers,
  the *overflow*.
* The *baseline* is how many tasks Celery would run at once with the same flags. The limit may rise to that *ceiling*,
  or without sharing to the concurrency, while the server has *headroom*, which means free connections.
* A *pooler* is a proxy in front of the server, such as PgBouncer.
* An *own pool* is one that the project has configured: Django's ``OPTIONS["pool"]``, or django-db-geventpool. It is
  ``connection.pool``, whereas ours is ``connection.shared_pool``. It keeps the idle sessions, and we only add permits.
* A *receiver* is a function that is connected to Django's signal ``connection_created``.

Django is optional, so these modules find it in ``sys.modules`` or import it on first use.
"""
