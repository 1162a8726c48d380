"""What ``"greenworker.django"`` in ``INSTALLED_APPS`` adds, apart from its management command."""

from importlib import import_module

from django.apps import AppConfig

from greenworker.django import api


class GreenworkerConfig(AppConfig):  # type: ignore[misc]
    name = "greenworker.django"
    label = "greenworker"

    def ready(self) -> None:
        import_module(f"{api.PACKAGE}.checks")  # Django checks the backends only if this has been imported
