# The full tier: soak, fuzz and kill tests, systemd, a RabbitMQ cluster and older Celery versions.
# It takes the newest version of each dependency, to show a release that breaks us before anyone updates the lock.
# That includes Celery: tests/conformance/test_differential.py compares each new release with greenworker.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/tests.yml
    with:
      full: true
      dependencies: newest
