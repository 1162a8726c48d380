"""Creates the tables of all databases. Run it in a separate process."""

import django
from django.core.management import call_command

django.setup()
for database in ("default", "archive"):
    call_command("migrate", database=database, run_syncdb=True, verbosity=0)
