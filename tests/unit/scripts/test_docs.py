"""scripts/docs, on a small manual of its own."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.worker import REPOSITORY

INDEX = "# Manual\n\n## Guides\n\n- [Short title](how-to/guide.md) and more words\n- [Changelog](../CHANGELOG.md)\n"
GUIDE = "# A guide\n\nSee [an INI file](../../conf/shop.ini) and [the changes](../../CHANGELOG.md#whats-new).\n"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A repository with the site's configuration, a guide, a changelog and an INI file."""
    for name in ("scripts", "conf", "docs/how-to"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("scripts/docs", "docs/conf.py"):
        shutil.copy(REPOSITORY / name, tmp_path / name)
    for name in ("docs/_static", "docs/_templates"):
        shutil.copytree(REPOSITORY / name, tmp_path / name)
    (tmp_path / "scripts" / "setup").symlink_to("/bin/true")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "docs" / "index.md").write_text(INDEX)
    (tmp_path / "docs" / "how-to" / "guide.md").write_text(GUIDE)
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## What's new\n")
    (tmp_path / "conf" / "shop.ini").write_text("[worker]\n")
    return tmp_path


def build(clone: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([clone / "scripts" / "docs"], capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.full
def test_site_has_the_navigation_of_the_index_and_the_files_that_pages_link_to(clone: Path) -> None:
    done = build(clone)
    assert done.returncode == 0, done.stderr
    site = clone / "build" / "site"
    assert 'href="docs/how-to/guide.html">Short title</a>' in (site / "CHANGELOG.html").read_text()
    assert "../../CHANGELOG.html#what" in (site / "docs" / "how-to" / "guide.html").read_text()
    assert list(site.glob("_downloads/*/shop.ini"))


@pytest.mark.full
def test_root_and_addresses_of_merged_pages_lead_to_pages_of_the_manual(clone: Path) -> None:
    done = build(clone)
    assert done.returncode == 0, done.stderr
    for old, new in (
        ("index.html", "docs/index.html"),
        ("docs/how-to/one-customer.html", "fairness.html"),
        ("docs/how-to/shared-clients.html", "http-clients.html"),
        ("docs/reference/thresholds.html", "../explanation/concurrency.html"),
    ):
        assert f'http-equiv="refresh" content="0; url={new}"' in (clone / "build" / "site" / old).read_text()
        assert ((REPOSITORY / old).parent / new).with_suffix(".md").exists()


@pytest.mark.full
def test_broken_links_and_unlisted_pages_fail_the_build(clone: Path) -> None:
    (clone / "conf" / "shop.ini").unlink()
    (clone / "CHANGELOG.md").write_text("# Changelog\n")
    (clone / "docs" / "how-to" / "unlisted.md").write_text("# Unlisted\n")
    done = build(clone)
    assert done.returncode != 0
    assert "shop.ini" in done.stderr
    assert "whats-new" in done.stderr
    assert "unlisted.md" in done.stderr
