"""A Celery project with default settings, whose task runs a graph of LangGraph that calls a language model."""

import os

from celery import Celery
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph

app = Celery("graph", broker=os.environ["BENCH_BROKER"])
model = ChatOpenAI(model="slow", base_url=f"http://{os.environ['BENCH_SERVER']}/v1", api_key="unused")


def answer(state):
    return {"messages": [model.invoke(state["messages"])]}


graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile()


@app.task(name="ask")
def ask(prompt):
    return graph.invoke({"messages": [("user", prompt)]})["messages"][-1].content
