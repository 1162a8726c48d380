import asyncio

from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from project import MODEL, URL, app, task  # noqa: F401 - the worker looks for the app

model = ChatOpenAI(model=MODEL, base_url=URL)


def answer(state):
    return {"messages": [model.invoke(state["messages"])]}


graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile()


@task
def invoke(prompt):
    return graph.invoke({"messages": [("user", prompt)]})["messages"][-1].content


@task
def ainvoke(prompt):
    return asyncio.run(graph.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].content
