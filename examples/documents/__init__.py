"""Summarizes long documents with a language model. docs/how-to/model-pipelines.md explains it."""
