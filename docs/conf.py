"""Sphinx's configuration for the manual's site, which scripts/docs builds.

The pages are plain Markdown that also reads well on GitHub. Two choices keep it so:

* The source folder is the repository, not docs/. A relative link to the changelog or to a file in conf/ therefore means
  the same on the site as on GitHub.
* The navigation is made from the lists of links in docs/index.md, so no page needs a ``toctree`` directive.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import greenworker

if TYPE_CHECKING:
    from sphinx.application import Sphinx

project = "greenworker"
release = greenworker.__version__

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["docs/**.md", "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "MAINTAINING.md", "SECURITY.md"]
exclude_patterns = [".*", "build"]  # Sphinx would otherwise walk through all of .venv and .git

myst_heading_anchors = 6  # links can name a heading of any level, as on GitHub
smartquotes = False  # they would turn the two hyphens of a flag into a dash
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # examples may leave parts out with "..."

LINK_COLORS = ("color-brand-primary", "color-brand-content", "color-brand-visited")
# The addresses that have no page of their own, and where they lead: the site's root, and pages that were merged.
REDIRECTS = {
    "index": root_doc,
    "docs/how-to/one-customer": "docs/how-to/fairness",
    "docs/how-to/shared-clients": "docs/how-to/http-clients",
    "docs/how-to/slow-calls": "docs/explanation/concurrency",
    "docs/reference/extension-points": "docs/how-to/extending",
    "docs/reference/thresholds": "docs/explanation/concurrency",
}

html_theme = "furo"
html_title = f"greenworker {release}"
html_theme_options = {
    "top_of_page_buttons": [],  # they would link to a hosted repository
    "light_css_variables": dict.fromkeys(LINK_COLORS, "#116329"),
    "dark_css_variables": dict.fromkeys(LINK_COLORS, "#56d364"),
}
html_static_path = ["_static"]
html_css_files = ["manual.css"]
templates_path = ["_templates"]
html_additional_pages = dict.fromkeys(REDIRECTS, "redirect.html")
html_context = {"redirects": REDIRECTS}
html_search_scorer = str(Path(__file__).parent / "_templates" / "search-scorer.js")
html_copy_source = False
html_use_index = False
html_show_copyright = False
html_show_sphinx = False

SECTION = re.compile(r"^## (.+)\n", re.MULTILINE)
LISTED_PAGE = re.compile(r"^- \[(?P<title>[^]]+)\]\((?P<path>[^)#]+)\.md\)", re.MULTILINE)


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append a hidden ``toctree`` to the home page for each of its sections that lists pages."""
    if name != root_doc:
        return
    parts = SECTION.split(source[0])
    toctrees = []
    for heading, text in zip(parts[1::2], parts[2::2], strict=True):
        entries = [f"{page['title']} <{page['path']}>\n" for page in LISTED_PAGE.finditer(text)]
        if entries:
            toctrees.append(f"\n```{{toctree}}\n:hidden:\n:caption: {heading}\n\n{''.join(entries)}```\n")
    source[0] += "".join(toctrees)


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_navigation)
