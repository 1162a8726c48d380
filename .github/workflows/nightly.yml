# The full tier and the jobs, each night in other environments: see "Tiers and jobs" in MAINTAINING.md.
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
  long:
    strategy:
      fail-fast: false
      matrix:
        tests: [--full, --job packages, --job fuzz, --job scale]
    uses: ./.github/workflows/tests.yml
    with:
      long: ${{ matrix.tests }} --rotation=${{ github.run_number }}
      dependencies: newest
  # The jobs above run on the oldest Python. The tag 3 is the latest release.
  newest:
    uses: ./.github/workflows/tests.yml
    with:
      long: --full --rotation=${{ github.run_number }}
      python: "3"
      dependencies: newest
