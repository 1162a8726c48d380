"""The project's only table."""

from django.db import models


class Webhook(models.Model):
    url = models.CharField(max_length=200)
    status = models.IntegerField(null=True)
