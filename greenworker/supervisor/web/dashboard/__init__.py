"""The dashboard's page, which is put together from the files beside this one and served as a single response."""

from __future__ import annotations

from pathlib import Path

FOLDER = Path(__file__).parent
# They form one module and share its names, so a file comes after those that it uses while it is loaded.
SCRIPTS = (
    "text.js",
    "requests.js",
    "dialogs.js",
    "table.js",
    "task_tables.js",
    "tables.js",
    "services.js",
    "problems.js",
    "charts.js",
    "performance.js",
    "task_page.js",
    "dead_letters.js",
    "failed.js",
    "views.js",
    "polling.js",
)


def build_page() -> bytes:
    page = (FOLDER / "page.html").read_bytes()
    style = (FOLDER / "style.css").read_bytes()
    script = b"\n".join((FOLDER / name).read_bytes() for name in SCRIPTS)
    page = page.replace(b"</style>", style + b"</style>")
    return page.replace(b"</script>", script + b"</script>")
