# The full tier: soak, fuzz and kill tests, systemd, a RabbitMQ cluster and older Celery versions.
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
