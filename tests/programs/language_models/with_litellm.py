import asyncio

import litellm
from project import MODEL, URL, app, task  # noqa: F401 - the worker looks for the app

litellm.telemetry = False
litellm.disable_hf_tokenizer_download = True


def arguments(prompt):
    return {"model": f"openai/{MODEL}", "api_base": URL, "messages": [{"role": "user", "content": prompt}]}


async def read_stream(prompt):
    chunks = await litellm.acompletion(**arguments(prompt), stream=True)
    return "".join([chunk.choices[0].delta.content or "" async for chunk in chunks])


@task
def completion(prompt):
    return litellm.completion(**arguments(prompt)).choices[0].message.content


@task
def acompletion(prompt):
    return asyncio.run(read_stream(prompt))
