"""A Celery project that uses the Django package named by PACKAGE. As a program, it creates its tables.

``work`` runs 50 times at once, and ``effects`` afterwards. Both return what must be the same under every worker.
"""

import os
import time
from pathlib import Path

import django
import redis
from celery import Celery
from django.conf import settings

PACKAGE, BROKER = os.environ["PACKAGE"], os.environ["BROKER"]
TASKS = int(os.environ["TASKS"])
ENGINES = {
    "django_prometheus": "django_prometheus.db.backends.postgresql",
    "django_multitenant": "django_multitenant.backends.postgresql",
    "postgis": "django.contrib.gis.db.backends.postgis",
}
APPS = {"postgis": ["django.contrib.gis"], "pghistory": ["pghistory", "pgtrigger"], "pglock": ["pglock", "pgactivity"]}

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": ENGINES.get(PACKAGE, "django.db.backends.postgresql"),
            "NAME": "shop",
            "USER": "postgres",
            "HOST": "127.0.0.1",
            "PORT": os.environ["DATABASE_PORT"],
        }
    },
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", *APPS.get(PACKAGE, [PACKAGE]), "store"],
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": BROKER}},
    CACHEOPS_REDIS=BROKER,
    CACHEOPS={"store.*": {"ops": "all", "timeout": 600}},
    MIDDLEWARE=["silk.middleware.SilkyMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="only for tests",
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    USE_TZ=True,
)
django.setup()

import psycopg
from django.core.management import call_command
from django.db import Error, connection, transaction
from django.db.models.expressions import RawSQL
from store import models
from store.models import Item

app = Celery(broker=BROKER, backend=BROKER)
app.conf.worker_proc_alive_timeout = 60  # or on a busy machine, prefork keeps killing its 50 children as they start
urlpatterns = []
store = redis.Redis.from_url(BROKER)


def meet(name):
    """Wait until all tasks are here. They outnumber the worker's connections, so none may keep one."""
    store.incr(name)
    deadline = time.monotonic() + 60
    while int(store.get(name)) < TASKS:
        assert time.monotonic() < deadline, f"only {store.get(name)} tasks have reached {name}"
        time.sleep(0.1)


def behind_djangos_back(sql):
    with psycopg.connect(host="127.0.0.1", port=os.environ["DATABASE_PORT"], user="postgres", dbname="shop") as other:
        other.execute(sql)


def value_of(item):
    return Item.objects.get(pk=item.pk).value


def django_dbconn_retry(number):
    """A lost connection is replaced, outside a transaction."""
    item = Item.objects.create(number=number)
    meet("queried")
    with connection.cursor() as cursor:
        try:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        except Error:
            return Item.objects.filter(pk=item.pk).update(value=number)
    return "not lost"


def django_prometheus(number):
    Item.objects.create(number=number)
    meet("queried")
    try:
        Item.objects.filter(number=number).update(value=RawSQL("1 / 0", ()))
    except Error:
        return Item.objects.filter(number=number).update(value=number)
    return "no error"


def django_prometheus_effects():
    from prometheus_client import CollectorRegistry
    from prometheus_client.multiprocess import MultiProcessCollector

    MultiProcessCollector(registry := CollectorRegistry())
    labels = {"alias": "default", "vendor": "postgresql"}
    errors = registry.get_sample_value("django_db_errors_total", {**labels, "type": "DivisionByZero"})
    return [errors, registry.get_sample_value("django_db_execute_total", labels) >= 3 * TASKS]


def cached_reads(number):
    """Reads come from the cache, which a commit invalidates and a rollback does not."""
    item = Item.objects.create(number=number, value=1)
    meet("created")
    seen = [value_of(item)]
    meet("cached")
    with transaction.atomic():
        item.value = 2
        item.save()
        seen.append(value_of(item))
        time.sleep(0.02)
        transaction.set_rollback(True)
    meet("rolled back")
    seen.append(value_of(item))
    behind_djangos_back(f"UPDATE store_item SET value = 3 WHERE id = {item.pk}")
    seen.append(value_of(item))
    meet("read")
    with transaction.atomic():
        item.value = number + 10
        item.save()
        time.sleep(0.02)
    meet("committed")
    return [*seen, value_of(item)]


cachalot = cacheops = cached_reads


def pgtrigger(number):
    """Only the tasks that ignore the trigger may delete."""
    import pgtrigger

    item = Item.objects.create(number=number, value=number)
    meet("queried")
    try:
        if number % 2:
            time.sleep(0.05)
            item.delete()
        else:
            with pgtrigger.ignore("store.Item:protect"):
                value_of(item)
                time.sleep(0.05)
                item.delete()
    except Error:
        return "protected"
    return "deleted"


def pghistory(number):
    """Only the change within the block has the task's context."""
    import pghistory

    item = Item.objects.create(number=number)
    meet("queried")
    with pghistory.context(task=number):
        time.sleep(0.02)
        Item.objects.filter(pk=item.pk).update(value=-1)
    time.sleep(0.02)
    Item.objects.filter(pk=item.pk).update(value=number + 1)
    events = item.events.order_by("pgh_id")
    return [[event.value, event.pgh_context and event.pgh_context.metadata] for event in events]


def pglock(number):
    """The lock prevents lost updates, and a task's lock_timeout is its own."""
    import pglock

    meet("started")
    with pglock.advisory("counter"):
        counter, _ = Item.objects.get_or_create(number=-1)
        time.sleep(0.01)
        Item.objects.filter(pk=counter.pk).update(value=counter.value + 1)
    timeout = Item.objects.annotate(timeout=RawSQL("current_setting('lock_timeout')", ())).values_list("timeout")
    with pglock.timeout(number + 1):
        time.sleep(0.02)
        (inside,) = timeout.first()
    return [inside, timeout.first()[0]]


def django_multitenant(number):
    from django_multitenant.utils import set_current_tenant, unset_current_tenant

    set_current_tenant(models.Shop.objects.create(id=number + 1))
    try:
        models.Product.objects.create(number=number)
        meet("queried")
        return list(models.Product.objects.values_list("shop_id", "number"))
    finally:
        unset_current_tenant()


def silk(number):
    """Silk records requests, so the task makes one. Each has its own queries."""
    from django.http import HttpResponse
    from django.test import RequestFactory
    from silk.middleware import SilkyMiddleware
    from silk.models import SQLQuery

    def view(request):
        Item.objects.filter(number=number).exists()
        time.sleep(0.05)
        Item.objects.filter(number=number).count()
        return HttpResponse()

    meet("started")
    SilkyMiddleware(view)(RequestFactory().get(f"/{number}"))
    queries = SQLQuery.objects.filter(request__path=f"/{number}").values_list("query", flat=True)
    return [query.partition('"number" = ')[2].split()[0] for query in queries]


def postgis(number):
    from django.contrib.gis.geos import Point

    models.Place.objects.create(number=number, point=Point(number, 0, srid=4326))
    meet("queried")
    near = models.Place.objects.filter(point__dwithin=(Point(number, 0, srid=4326), 1.5)).order_by("number")
    return [place.point.x for place in near]


@app.task(name="work")
def work(number):
    return globals()[PACKAGE](number)


@app.task(name="effects")
def effects():
    rows = [list(row) for row in Item.objects.order_by("number").values_list("number", "value")]
    return [rows, django_prometheus_effects() if PACKAGE == "django_prometheus" else None]


if PACKAGE == "silk":
    from django.urls import include, path

    urlpatterns.append(path("silk/", include("silk.urls", namespace="silk")))

if __name__ == "__main__":
    Path("store/migrations").mkdir()
    Path("store/migrations/__init__.py").touch()
    call_command("makemigrations", "store", verbosity=0)
    call_command("migrate", verbosity=0)
