"""The models of the app ``store``, for the package named by PACKAGE."""

import os

from django.db import models

PACKAGE = os.environ["PACKAGE"]


class Item(models.Model):
    number = models.IntegerField()
    value = models.IntegerField(default=0)

    class Meta:
        if PACKAGE == "pgtrigger":
            import pgtrigger as _pgtrigger

            triggers = (_pgtrigger.Protect(name="protect", operation=_pgtrigger.Delete),)


if PACKAGE == "pghistory":
    import pghistory

    pghistory.track()(Item)

if PACKAGE == "postgis":
    from django.contrib.gis.db.models import PointField

    class Place(models.Model):
        number = models.IntegerField()
        point = PointField()


if PACKAGE == "django_multitenant":
    from django_multitenant.models import TenantModel

    class Shop(TenantModel):
        class TenantMeta:
            tenant_field_name = "id"

    class Product(TenantModel):
        shop = models.ForeignKey(Shop, models.CASCADE)
        number = models.IntegerField()

        class TenantMeta:
            tenant_field_name = "shop_id"
