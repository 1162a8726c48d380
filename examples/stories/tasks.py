"""A long task that reports its progress."""

import asyncio
import itertools
from collections.abc import AsyncIterator

from greenworker import App, Task

app = App("stories")


async def generate(topic: str, words: int) -> AsyncIterator[str]:
    """Stand in for a language model that streams its answer."""
    sentence = f"Once there was {topic}, who told this story:"
    for word in itertools.islice(itertools.cycle(sentence.split()), words):
        await asyncio.sleep(0.1)
        yield word


@app.task(bind=True)
async def write(self: Task, topic: str, words: int) -> str:
    story = []
    async for word in generate(topic, words):
        story.append(word)
        # A reader may skip states, so each has the whole text.
        self.update_state(state="PROGRESS", meta={"current": len(story), "total": words, "text": " ".join(story)})
    return " ".join(story)
