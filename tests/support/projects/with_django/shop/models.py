"""The shop's models."""

from django.db import models


class Order(models.Model):
    """An order, identified by its number."""

    number = models.IntegerField(default=0)
