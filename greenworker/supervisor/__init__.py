"""The supervisor, which runs several worker processes. It is never monkey-patched and never imports the app."""
