"""A task that logs under Django's name, and then fails."""

import logging

from shop.tasks import tasks


@tasks.task
def complain():
    logging.getLogger("django.request").warning("A line of Django")
    raise OSError("down")
