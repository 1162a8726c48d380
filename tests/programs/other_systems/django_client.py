import django
from django.conf import settings

settings.configure(INSTALLED_APPS=["django_tasks"], TASKS={"default": {"BACKEND": "greenworker.django.Backend"}})
django.setup()

from django_tasks import task


@task
def add(x, y):
    return x + y


result = add.enqueue(1, 2)
result.refresh()
print(result.status)
