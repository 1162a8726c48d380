from agents import Agent, Runner, function_tool, set_default_openai_api, set_tracing_disabled
from project import MODEL, app, look_up, task  # noqa: F401 - the worker looks for the app

set_tracing_disabled(True)
set_default_openai_api("chat_completions")
agent = Agent(name="Assistant", model=MODEL, tools=[function_tool(look_up)])


@task
def run_sync(prompt):
    return Runner.run_sync(agent, prompt).final_output
