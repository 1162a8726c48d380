"""A URLconf with a task that is defined outside any ``tasks`` module."""

from shop.tasks import tasks

urlpatterns = []


@tasks.task
def beside_the_views():
    return "found"
