# The checks and the quick tests, on each supported Python, and the manual's site. nightly.yml and release.yml call this
# workflow too.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      long:
        description: Run scripts/test with these options instead, on one Python
        type: string
        default: ""
      python:
        description: That Python, as a tag of its Docker image
        type: string
        default: "3.12"
      dependencies:
        description: The versions to install, locked or newest
        type: string
        default: locked

permissions:
  contents: read

concurrency:
  group: tests-${{ github.workflow }}-${{ github.ref }}-${{ inputs.long }}-${{ inputs.python }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.long && 330 || 60 }}
    env:
      DEPENDENCIES: ${{ inputs.dependencies || 'locked' }}
    strategy:
      fail-fast: false
      matrix:
        python: ${{ fromJSON(inputs.long && format('["{0}"]', inputs.python) || '["3.12", "3.13", "3.14", "3.15"]') }}
    # The scripts install Debian's packages as root. On the runner itself, Chromium's packages are snaps, and AppArmor
    # restricts user namespaces.
    container:
      image: python:${{ matrix.python }}-bookworm
      # --init reaps the orphans of killed workers. --privileged lets tests create namespaces and boot systemd. That
      # needs an overlay mount whose upper layer, in /tmp, is not itself on Docker's overlay.
      options: --init --privileged --volume /tmp --shm-size 1g --ulimit nofile=20000
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - name: Let root read the runner's checkout with git
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The records of the speed guards in .ci/run hold for Python 3.15.
      - if: ${{ !inputs.long && matrix.python == '3.15' }}
        run: .ci/run
      - name: Keep the manual's site, which .ci/run has built
        if: ${{ !inputs.long && matrix.python == '3.15' }}
        uses: actions/upload-artifact@v6
        with:
          name: manual
          path: build/site/
          if-no-files-found: error
      - if: ${{ !inputs.long && matrix.python != '3.15' }}
        run: scripts/check && scripts/test -ra
      - if: ${{ inputs.long }}
        run: scripts/test ${{ inputs.long }} -ra
