"""The command-line interface. Each command is a module in ``commands``."""
