"""``examples/documents`` on two workers, against a stand-in that refuses any call beyond its quotas."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.servers.metered_provider import Provider
from tests.support.worker import REPOSITORY, environment

pytestmark = pytest.mark.full

# The example's quotas are for a minute. The test has the same rates for a shorter time, unless this is 60.
PERIOD = int(os.environ.get("QUOTA_PERIOD", "6"))
REQUESTS = 500 * PERIOD // 60
TOKENS = 60_000 * PERIOD // 60
ACCOUNT = "Bearer secret"


class Model(BaseHTTPRequestHandler):
    """Its summary has the numbers in the text."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        tokens = len(body["input"]) // 4 + body["max_output_tokens"]
        is_admitted = self.server.provider.admit(self.headers["Authorization"], tokens)
        summary = " ".join(re.findall(r"\d+", body["input"]))
        answer = json.dumps({"output": [{"content": [{"text": summary}]}]}).encode()
        self.send_response(200 if is_admitted else 429)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *args):
        pass


@pytest.fixture
def provider():
    with ThreadingHTTPServer(("127.0.0.1", 0), Model) as server:
        server.provider = Provider(REQUESTS, TOKENS, PERIOD, f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.provider
        server.shutdown()


@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgresql"])
def test_jobs_keep_the_quotas_through_a_cancel_a_kill_and_a_deploy(broker, provider, open_scene):
    sections = {"broker": {"lease_timeout": "4s"}}
    if PERIOD != 60:
        rates = f"{REQUESTS}/{PERIOD}s, {TOKENS}/{PERIOD}s of argument tokens"
        sections["limit documents.tasks.summarize"] = {"rate_limit": rates, "rate_scope": "cluster"}
    scene = open_scene(broker, app="documents.tasks", results=True, **sections)
    shutil.copytree(REPOSITORY / "examples" / "documents", scene.folder / "documents")
    environ = {"MODEL": "small", "MODEL_KEY": "secret", "MODEL_URL": provider.url}

    def evaluate(expression):
        """Run it in a new process, as a web application would."""
        urls = {"GREENWORKER_BROKER_URL": scene.url, "GREENWORKER_RESULTS_URL": scene.results_url}
        program = f"import json; from documents.tasks import *; print(json.dumps({expression}))"
        output = subprocess.check_output(
            [sys.executable, "-"], input=program, text=True, env=environment(scene.folder, urls)
        )
        return json.loads(output)

    def wait_for_calls(count):
        wait_until(lambda: len(provider.served) >= count, 5 * PERIOD + 30, f"{count} calls")

    first, second = scene.start("first", "second", environ=environ)
    lengths = random.Random(1)
    count = 15 * PERIOD
    sections = [f"{number} " + "word" * lengths.randint(5, 300) for number in range(count)]
    cancelled, finished = evaluate(f"[start({sections * 2}), start({sections})]")

    wait_for_calls(count // 2)
    (done, total), _ = evaluate(f"[progress({cancelled!r}), cancel({cancelled!r})]")
    assert count // 4 < done < total - 1 == 2 * count
    calls_at_cancel = len(provider.served)
    wait_for_calls(calls_at_cancel + count // 4)
    first.kill()
    scene.start("third", environ=environ)
    assert second.stop() == 0
    scene.start("fourth", environ=environ)

    assert scene.client.AsyncResult(finished).get(10 * PERIOD + 30) == " ".join(map(str, range(count)))
    assert evaluate(f"progress({finished!r})") == [count + 1, count + 1]
    assert scene.client.AsyncResult(cancelled).state == "REVOKED"
    assert len(provider.served) <= calls_at_cancel + count + 10, "only the killed worker's calls are made again"
    assert provider.refused == []
    provider.served.pop()  # the last summary has waited for the killed worker's parts
    print(f"{len(provider.served)} calls, {provider.use(ACCOUNT):.3f} of the quota")
    speed.at_least(provider.use(ACCOUNT), 0.85, "share of the quota that is used")
