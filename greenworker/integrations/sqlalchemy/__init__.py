"""Lets many tasks use SQLAlchemy's engines, which the project has sized for one task per process."""
