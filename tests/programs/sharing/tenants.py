"""Models of django-multitenant. Each task's docstring has the place that it must report, if any."""

from time import sleep

import django
from celery import Celery
from django.conf import settings
from django.db import connection, models
from django.db.models import sql

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()

from django_multitenant.fields import TenantForeignKey
from django_multitenant.models import TenantModel
from django_multitenant.utils import set_current_tenant, unset_current_tenant

app = Celery(fixups=())


class Store(TenantModel):
    tenant_id = "id"

    class Meta:
        app_label = "shop"


class Product(TenantModel):
    tenant_id = "store_id"
    store = TenantForeignKey(Store, on_delete=models.CASCADE)
    price = models.IntegerField()

    class Meta:
        app_label = "shop"


with connection.schema_editor() as editor:
    editor.create_model(Store)
    editor.create_model(Product)
Store.objects.bulk_create(Store(id=number) for number in range(1, 6))
current = Store(id=0)


@app.task
def tenant_of_the_thread(n):
    set_current_tenant(Store.objects.get(id=n))
    Product.objects.create(price=n)
    sleep(0.001)
    Product.objects.update(price=0)
    Product.objects.all().delete()
    unset_current_tenant()


@app.task
def tenant_in_a_global(n):
    """tenants.current.id"""
    vars(current)["id"] = n  # unlike an assignment, only the comparison sees this
    set_current_tenant(current)
    sleep(0.001)
    Product.objects.count()
    unset_current_tenant()


@app.task
def updates_that_are_patched_for_a_tenant(n):
    """django.db.models.sql.UpdateQuery.update_batch"""
    original = sql.UpdateQuery.update_batch
    for name in ["update_batch"]:
        setattr(sql.UpdateQuery, name, lambda *_: (original, n))
    sleep(0.001)
