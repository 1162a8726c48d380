"""Code that all result stores share. The stores themselves are in ``broker``."""
