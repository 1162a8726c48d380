"""The path of a task message through the worker: dispatch, execution, outcome and settlement."""
