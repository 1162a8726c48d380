"""A deploy that switches a symlink reaches the service, with a virtual environment in each release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.systemd.container import Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]
ONE, TWO = "/srv/shop/releases/one", "/srv/shop/releases/two"


def test_a_reload_follows_the_link_to_new_code_and_packages(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, missing())
    with Container(tmp_path) as container:
        for release in ONE, TWO:
            container.create_environment(f"{release}/.venv")
        output = container.run_with_projects(Path(__file__).with_name("deploys.sh"))
    print(output)
    told = labelled(output)
    assert told["from a script"] == f'0 "{ONE} {ONE}"'
    assert told["files of root"] == ""
    assert told["after a deploy"] == told["after its deploy"] == f'0 "{TWO} {TWO}"'
    assert told["a web process of the old release"] == "5"
    assert told["from another shell"] == "0"
