"""Stands in for OpenAI's chat API. It repeats the prompt, after the seconds that the prompt names: "a-1 for 2.5 s".

If a request offers a tool, the model first calls that with the prompt, and then answers.
"""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PROMPT = re.compile(r"[\w-]+ for ([\d.]+) s")
USAGE = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}


class Model(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = PROMPT.search(json.dumps(request["messages"]))
        assert prompt is not None, request
        if request.get("tools") and request["messages"][-1]["role"] != "tool":
            function = {"name": request["tools"][0]["function"]["name"], "arguments": json.dumps({"text": prompt[0]})}
            message = {"content": None, "tool_calls": [{"id": "call", "type": "function", "function": function}]}
            self.answer(request, message, "tool_calls")
        else:
            time.sleep(float(prompt[1]))
            self.answer(request, {"content": prompt[0]}, "stop")

    def answer(self, request: dict[str, Any], message: dict[str, Any], reason: str) -> None:
        message = {"role": "assistant", **message}
        fields = {"id": f"chat-{time.monotonic_ns()}", "created": int(time.time()), "model": request["model"]}
        if request.get("stream"):
            choices = [{"index": 0, "delta": message}, {"index": 0, "delta": {}, "finish_reason": reason}]
            chunks = [json.dumps({**fields, "object": "chat.completion.chunk", "choices": [each]}) for each in choices]
            body = "".join(f"data: {each}\n\n" for each in [*chunks, "[DONE]"])
        else:
            choices = [{"index": 0, "message": message, "finish_reason": reason}]
            body = json.dumps({**fields, "object": "chat.completion", "choices": choices, "usage": USAGE})
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if request.get("stream") else "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *args: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 1_024


@contextmanager
def serving_model() -> Iterator[str]:
    """Yield the base URL of the API."""
    with Server(("127.0.0.1", 0), Model) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def environ_for(url: str) -> dict[str, str]:
    """Return the variables that send all libraries to the stand-in, and turn off their tracing and downloads."""
    return {
        "OPENAI_BASE_URL": url,
        "OPENAI_API_BASE": url,
        "OPENAI_API_KEY": "unused",
        "no_proxy": "127.0.0.1,localhost",
        "LANGSMITH_TRACING": "false",
        "LANGCHAIN_TRACING_V2": "false",
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
        "LITELLM_MODE": "PRODUCTION",  # otherwise it reads a .env file
        "OPENAI_AGENTS_DISABLE_TRACING": "1",
        "OTEL_SDK_DISABLED": "true",
        "HF_HUB_OFFLINE": "1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_GCE_CHECK": "true",
        "DO_NOT_TRACK": "1",
    }
