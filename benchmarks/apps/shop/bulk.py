"""Stands in for the code and libraries of a large project: about 100 MB of small objects."""

CODE = [{"name": f"function_{number}", "body": [number]} for number in range(270_000)]
