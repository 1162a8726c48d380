"""Sending tasks: building messages, routing, bulk sends and unique locks."""
