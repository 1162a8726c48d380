"""The project's tables."""

from django.db import models


class Product(models.Model):
    stock = models.IntegerField()


class Invoice(models.Model):
    number = models.IntegerField(unique=True)
