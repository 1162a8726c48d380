# Builds and publishes a release when a tag such as v1.2.3 is pushed. MAINTAINING.md has the steps.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.12
            3.13
            3.14
            3.15
      - run: scripts/package python3.12 python3.13 python3.14 python3.15
      - name: Check that the tag matches the package's version
        run: |
          if [ ! -f "dist/greenworker-${GITHUB_REF_NAME#v}.tar.gz" ]; then
            echo "The tag is $GITHUB_REF_NAME, but the build made" dist/*.tar.gz
            echo "Delete the tag, correct it or __version__ in greenworker/__init__.py, and tag again."
            exit 1
          fi
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # The two jobs that may write run none of the repository's code.
  github:
    needs: [tests, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist/
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          repository=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          sdist=$repository/releases/download/$GITHUB_REF_NAME/greenworker-${GITHUB_REF_NAME#v}.tar.gz
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes-file - <<NOTES
          See the [changelog]($repository/blob/$GITHUB_REF_NAME/CHANGELOG.md). Install the wheel from below, or:

              pip install 'greenworker[celery,redis] @ $sdist'
          NOTES

  pypi:
    if: ${{ vars.PUBLISH_TO_PYPI == 'true' }}
    needs: github
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # for PyPI's trusted publishing, which needs no stored token
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
