import asyncio

from llama_index.core import Document, SummaryIndex
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI
from project import MODEL, URL, app, look_up, task  # noqa: F401 - the worker looks for the app

# The tokenizer comes with the package, and this index needs no embeddings.
index = SummaryIndex.from_documents([Document(text="The shop opens at nine.")])
engine = index.as_query_engine(llm=OpenAI(model=MODEL, api_base=URL))


async def ask_agent(prompt):
    agent = FunctionAgent(tools=[look_up], llm=OpenAI(model=MODEL, api_base=URL), streaming=False)
    return str(await agent.run(prompt))


@task
def query(prompt):
    return str(engine.query(prompt))


@task
def function_agent(prompt):
    return asyncio.run(ask_agent(prompt))


@task
def reads_the_trace(prompt):
    """This would get the events of other runs."""
    engine.query(prompt)
    return len(engine.callback_manager.trace_map)
