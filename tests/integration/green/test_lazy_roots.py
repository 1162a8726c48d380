"""Workers load CA certificates on demand, with the same verification results as a plain Python process."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import certifi
import pytest

from greenworker.integrations.certificates.bundles import split_bundle
from tests.conftest import skip_or_fail
from tests.support.greenproc import run_python
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers import amqp_certificates, trust
from tests.support.worker import Worker

places = pytest.mark.parametrize("place", ["green", "child"])


@pytest.fixture(scope="module")
def certificates(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    skip_or_fail(request, amqp_certificates.missing())
    folder = tmp_path_factory.mktemp("trust") / "certificates"
    trust.make_certificates(folder)
    return folder


@pytest.fixture(scope="module")
def plain(certificates: Path) -> Any:
    """The verification results of a process without greenworker."""
    return json.loads(run_python(load_program("lazy_roots/verdicts"), env={"CERTIFICATES": str(certificates)}))


@pytest.fixture(scope="module", params=["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene, certificates: Path) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with worker(scene, certificates, "-P", request.param, "--thread-safe"):
        yield scene


def worker(scene: Scene, certificates: Path, *arguments: str) -> Worker:
    for name in "hooks", "verdicts":
        (scene.folder / f"{name}.py").write_text(load_program(f"lazy_roots/{name}"))
    (scene.folder / "tmp").mkdir(exist_ok=True)
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "TMPDIR": str(scene.folder / "tmp")}
    return scene.worker(app="hooks:app", arguments=arguments, environ={**environ, "CERTIFICATES": str(certificates)})


@pytest.mark.full
@places
def test_verification_results_match_plain_process(scene: Scene, place: str, plain: Any) -> None:
    found = scene.call(place, "verdicts").get(timeout=90)
    assert found["results"] == plain["results"] * 2  # a bundle gets its directory when it is loaded again
    assert found["lazy"] == found["could be lazy"]
    assert plain["lazy"] == []
    assert plain["results"][0]["replaced"] == ["refused 20", "trusted", "refused 20", "trusted"]


@places
def test_requests_httpx_and_urllib_parse_no_bundle(scene: Scene, place: str) -> None:
    assert scene.run(place, "libraries") == [[200] * 3, [False] * 3]


@places
def test_a_context_made_at_import_works(scene: Scene, place: str) -> None:
    assert scene.run(place, "made_at_import") == ["trusted", "refused 20", False]


@places
def test_removed_directory_is_recreated_and_foreign_replacement_ignored(scene: Scene, place: str) -> None:
    assert scene.run(place, "cleaned") == ["700", "refused 20", "trusted", "refused 20", "trusted", False] * 2


@places
def test_without_a_writable_directory_bundles_load_as_usual(scene: Scene, place: str) -> None:
    assert scene.run(place, "unwritable") == [["trusted", "refused 20"]] * 3


def test_an_unusual_bundle_does_not_block_the_event_loop(scene: Scene) -> None:
    assert scene.run("green", "others_run_while_parsing")


@pytest.mark.full
def test_lazy_loading_can_be_disabled(open_scene: OpenScene, certificates: Path) -> None:
    scene = open_scene("redis", results="redis", worker={"lazy_ca_certificates": "no"})
    with worker(scene, certificates):
        assert scene.run("green", "made_at_import") == ["trusted", "refused 20", True]


@pytest.mark.full
def test_a_worker_removes_its_directories_and_those_of_a_killed_one(open_scene: OpenScene, certificates: Path) -> None:
    scene = open_scene("redis", results="redis")
    killed = worker(scene, certificates).start()
    killed.kill()
    [left] = (scene.folder / "tmp").glob("greenworker-ca-*")
    with worker(scene, certificates):
        assert not left.exists()
        assert scene.run("green", "made_at_import") == ["trusted", "refused 20", False]
    assert list(left.parent.glob("greenworker-ca-*")) == []


@pytest.mark.full
def test_subject_hashes_match_openssl(certificates: Path, tmp_path: Path) -> None:
    bundles = certifi.where(), ssl.get_default_verify_paths().cafile or certifi.where(), certificates / "odd.pem"
    for number, pem in enumerate({pem for each in bundles for pem in trust.certificates_in(Path(each))}):
        (tmp_path / f"{number}.pem").write_text(pem)
    trust.openssl("rehash", ".", folder=tmp_path)
    links = [path for path in tmp_path.iterdir() if path.is_symlink()]
    assert len(links) > 100
    assert [list(split_bundle(link.read_bytes())) for link in links] == [[link.stem] for link in links]
