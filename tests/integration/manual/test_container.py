"""The manual's Dockerfile, Kubernetes Deployment and autoscaler, read from its page and run without an engine.

The image's paths are moved into a temporary folder. Its command runs as PID 1 and as its user, in namespaces.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest
import yaml

from greenworker.settings import load_settings
from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import PROGRAMS
from tests.support.repository.manual import REPOSITORY, blocks
from tests.support.servers import redis_server
from tests.support.servers.rabbitmq import free_port

BLOCKS = list(blocks(REPOSITORY / "docs" / "how-to" / "containers.md"))
[DOCKERFILE] = [block.text for block in BLOCKS if block.language == "dockerfile"]
[DEPLOYMENT, AUTOSCALER] = [yaml.safe_load(block.text) for block in BLOCKS if block.language == "yaml"]
POD = DEPLOYMENT["spec"]["template"]["spec"]
[CONTAINER] = POD["containers"]
TOKEN = "0123456789abcdef0123"
TIMEOUT = 60.0


class Image:
    def __init__(self, root):
        text = re.sub(r"(?<=[ =])/(?=(opt|var|app)\b)", f"{root}/", DOCKERFILE)
        self.instructions = [line.split(" ", 1) for line in text.splitlines() if line]
        [user] = self.arguments("USER")
        self.as_user = ["unshare", f"--map-user={user}", f"--map-group={user}"]
        self.workdir = Path(*self.arguments("WORKDIR"))
        path = f"{Path(sys.executable).parent}:{os.defpath}"
        variables = dict(each.replace("$PATH", path).split("=") for each in self.arguments("ENV"))
        self.environ = {"HOME": "/", **variables}

    def arguments(self, instruction):
        return [argument for name, argument in self.instructions if name == instruction]

    def build(self, *, install):
        """Run the RUN lines. Without ``install``, the test's own environment stands in for the one that pip fills."""
        shutil.copytree(PROGRAMS / "container", self.workdir)
        url = f"git+file://localhost{REPOSITORY}"  # pip 23 refuses a URL without a host
        (self.workdir / "requirements.txt").write_text(f"greenworker[celery,redis] @ {url}\n")
        environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        for command in self.arguments("RUN"):
            if install or "pip install" not in command:
                run = [*self.as_user, "sh", "-c", command]
                subprocess.run(run, cwd=self.workdir, env=environ, check=True, timeout=500)

    @contextmanager
    def run(self, environ):
        """Start the CMD, and yield the process that waits for it."""
        command = [
            *self.as_user,
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
            *json.loads(*self.arguments("CMD")),
        ]
        with subprocess.Popen(command, cwd=self.workdir, env={**self.environ, **environ}) as process:
            try:
                yield process
            finally:
                process.kill()


def pod_environ():
    return {each["name"]: each["value"] for each in CONTAINER["env"]}


def probe(name, port):
    """Return the status that the kubelet would get, or None if nothing listens."""
    spec = CONTAINER[f"{name}Probe"]
    url = f"http://127.0.0.1:{port}{spec['httpGet']['path']}"
    try:
        return httpx.get(url, headers={"Host": f"192.0.2.7:{port}"}, timeout=TIMEOUT, trust_env=False).status_code
    except httpx.ConnectError:
        return None


def demand(port):
    """Return the value that the autoscaler's query would get from this pod, or None if the pod does not serve it."""
    [trigger] = AUTOSCALER["spec"]["triggers"]
    parts = re.fullmatch(r"max\((.+)\) \+ sum\((.+)\)", trigger["metadata"]["query"]).groups()
    headers = {"Authorization": f"Bearer {TOKEN}"}
    url = f"http://127.0.0.1:{port}/metrics?nodes=no"
    lines = httpx.get(url, headers=headers, timeout=TIMEOUT, trust_env=False).text.splitlines()
    values = [float(line.removeprefix(series)) for series in parts for line in lines if line.startswith(f"{series} ")]
    return sum(values) if len(values) == len(parts) else None


@pytest.mark.full
@pytest.mark.parametrize(
    "install",
    [False, pytest.param(True, marks=[pytest.mark.packages, pytest.mark.timeout(600)])],
    ids=["as installed", "from a git URL"],
)
def test_a_pod_waits_for_its_broker_and_finishes_its_task(install, tmp_path, request):
    skip_or_fail(request, redis_server.missing())
    image = Image(tmp_path / "image")
    if subprocess.run([*image.as_user, "--pid", "--fork", "--mount-proc", "true"], check=False, timeout=20).returncode:
        pytest.skip("cannot create user and PID namespaces")
    image.build(install=install)
    broker, port = redis_server.RedisServer(tmp_path / "redis"), free_port()
    secret = {"GREENWORKER_BROKER_URL": broker.url(), "GREENWORKER_HTTP_TOKEN": TOKEN}

    with image.run({**pod_environ(), **secret, "GREENWORKER_HTTP_LISTEN": f"127.0.0.1:{port}"}) as container:
        wait_until(lambda: probe("startup", port) == 200, TIMEOUT)
        assert (probe("liveness", port), probe("readiness", port)) == (200, 503)

        with broker, celery_client(broker.url()) as client:
            wait_until(lambda: probe("readiness", port) == 200, TIMEOUT)
            wait_until(lambda: demand(port) == 0, TIMEOUT)
            client.send_task("proj.spin", [str(tmp_path)])
            wait_until((tmp_path / "started").exists, TIMEOUT)
            assert probe("liveness", port) == 200

            [pid_1] = psutil.Process(container.pid).children()
            pid_1.terminate()
            wait_until(lambda: probe("readiness", port) == 503, TIMEOUT)
            assert probe("liveness", port) == 200
            (tmp_path / "released").touch()
            assert container.wait(TIMEOUT) == 0
            assert (tmp_path / "finished").exists()


def test_the_manifest_matches_the_image():
    environ = {**Image("").environ, **pod_environ(), "GREENWORKER_HTTP_TOKEN": TOKEN}
    settings = load_settings(environ=environ)
    ports = {each["name"]: each["containerPort"] for each in CONTAINER["ports"]}
    probed = {ports[spec["httpGet"]["port"]] for name, spec in CONTAINER.items() if name.endswith("Probe")}

    assert probed == {settings.http.listen.port}
    assert not settings.http.listen.is_local
    assert POD["terminationGracePeriodSeconds"] >= settings.worker.shutdown_timeout + 30
    assert [each["mountPath"] for each in CONTAINER["volumeMounts"]] == [str(settings.worker.state_directory)]


def test_the_pod_leaves_its_concurrency_to_the_worker():
    environ = {**Image("").environ, **pod_environ(), "GREENWORKER_HTTP_TOKEN": TOKEN}
    assert load_settings(environ=environ).origin("worker", "concurrency").is_default


def test_the_autoscaler_scales_the_deployment():
    assert AUTOSCALER["spec"]["scaleTargetRef"] == {"name": DEPLOYMENT["metadata"]["name"]}
    assert "replicas" not in DEPLOYMENT["spec"], "each kubectl apply would undo the autoscaler's choice"
