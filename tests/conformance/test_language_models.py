"""Libraries for language models pass their examination, and run a whole backlog at once. The model is a stand-in."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.language_model import environ_for, serving_model
from tests.support.speed import at_most
from tests.support.watch.worker_log import TOOL, examine
from tests.support.worker import REPOSITORY, Worker

LIBRARIES = (
    *("langchain-openai==1.8.11", "langgraph==1.3.6", "litellm==1.116.0", "llama-index-core==0.14.26"),
    *("llama-index-llms-openai==0.9.1", "openai-agents==0.30.0", "pydantic-ai-slim[openai]==2.85.0"),
)
TASKS = {
    "langgraph": ("invoke", "ainvoke"),
    "litellm": ("completion", "acompletion"),
    "llama_index": ("query", "function_agent"),
    "openai_agents": ("run_sync",),
    "pydantic_ai": ("run_sync",),
}
BACKLOG = 100  # more than the threads of asyncio and of anyio together
MODEL_SECONDS = 10.0

pytestmark = [pytest.mark.packages, pytest.mark.timeout(1200)]


@contextmanager
def worker_with(scene: Scene, library: str, *arguments: str) -> Iterator[Worker]:
    # The examination takes code outside a folder named "*-packages" for the project's.
    packages = install("model-packages", ["--constraint", str(REPOSITORY / "constraints.txt"), *LIBRARIES], 900.0)
    app = f"with_{library}"
    files = {f"{name}.py": load_program(f"language_models/{name}") for name in ("project", app)}
    with serving_model() as url:
        environ = environ_for(url) | {"BROKER": scene.url, "BACKEND": scene.results_url}
        environ["PYTHONPATH"] = os.pathsep.join(map(str, [scene.folder, REPOSITORY, packages]))
        with Worker(
            scene.folder, app=app, files=files, arguments=arguments, environ=environ, start_timeout=180.0
        ) as worker:
            yield worker


def names_of(library: str) -> list[str]:
    return [f"with_{library}.{task}" for task in TASKS[library]]


def new_prompt() -> list[str]:
    """The examination overlooks a value that a library sets if it is the same in all runs."""
    return [f"examined-{time.monotonic_ns()} for 0.3 s"]


def run_backlog(scene: Scene, name: str, seconds: float) -> list[dict[str, float]]:
    """Return the runs, each of which must have got the answer to its own prompt."""
    prompts = [f"customer-{number} for {seconds} s" for number in range(BACKLOG)]
    ids = scene.send_each(name, [[prompt] for prompt in prompts])
    runs = [scene.client.AsyncResult(each).get(timeout=180) for each in ids]
    assert [run["answer"] for run in runs] == prompts
    return runs


@pytest.mark.parametrize("library", TASKS)
def test_library_suits_green_threads(open_scene: OpenScene, library: str) -> None:
    scene = open_scene("redis", results="redis")
    names = names_of(library)
    with worker_with(scene, library, "-c", "1", *TOOL) as worker:
        assert examine(scene, worker, names, new_prompt) == dict.fromkeys(names, "")


@pytest.mark.parametrize("library", TASKS)
def test_thread_safe_library_runs_a_backlog_at_once(open_scene: OpenScene, library: str) -> None:
    scene = open_scene("redis", results="redis")
    with worker_with(scene, library, "--thread-safe", "-c", str(BACKLOG)) as worker:
        for name in names_of(library):
            runs = run_backlog(scene, name, MODEL_SECONDS)
            assert {run["pid"] for run in runs} == {worker.pid}
            # A tool waits as long as the model. A run that had to wait for a thread would take one more such time.
            shortest = min(run["ended"] - run["began"] for run in runs)
            whole = max(run["ended"] for run in runs) - min(run["began"] for run in runs)
            at_most(whole - shortest, MODEL_SECONDS, f"seconds that the backlog of {name} took beyond one run")


def test_task_that_reads_the_shared_trace_of_llama_index_is_reported(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with worker_with(scene, "llama_index", "-c", "1", *TOOL) as worker:
        (finding,) = examine(scene, worker, ["with_llama_index.reads_the_trace"], new_prompt).values()
    assert "._trace_map in run after run" in finding
