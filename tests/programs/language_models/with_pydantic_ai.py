from project import MODEL, URL, app, look_up, task  # noqa: F401 - the worker looks for the app
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

agent = Agent(OpenAIChatModel(MODEL, provider=OpenAIProvider(base_url=URL)), tools=[look_up])


@task
def run_sync(prompt):
    return agent.run_sync(prompt).output
