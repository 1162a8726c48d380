"""The web process. It has no login: anyone who knows a story's id can read and cancel it."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID

from fastapi import FastAPI
from fastapi.responses import FileResponse, StreamingResponse
from pydantic import BaseModel, Field

from stories.tasks import write

STREAM_TIMEOUT = 600  # seconds; an unknown id would stay PENDING forever

api = FastAPI()


class Order(BaseModel):
    topic: str = Field(max_length=100)
    words: int = Field(ge=1, le=1_000)


@api.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.post("/stories", status_code=202)
async def start(order: Order) -> dict[str, str]:
    result = await write.adelay(order.topic, order.words)
    return {"id": result.id}


@api.get("/stories/{story_id}")
async def follow(story_id: UUID) -> StreamingResponse:
    return StreamingResponse(events(str(story_id)), media_type="text/event-stream")


@api.delete("/stories/{story_id}", status_code=204)
async def cancel(story_id: UUID) -> None:
    await write.AsyncResult(str(story_id)).arevoke(terminate=True)


async def events(story_id: str) -> AsyncIterator[str]:
    """Yield a server-sent event for each state."""
    try:
        async for update in write.AsyncResult(story_id).aupdates(timeout=STREAM_TIMEOUT):
            info = None if isinstance(update.info, BaseException) else update.info
            yield f"data: {json.dumps({'state': update.state, 'info': info})}\n\n"
    except TimeoutError:
        yield f"data: {json.dumps({'state': 'TIMEOUT', 'info': None})}\n\n"
