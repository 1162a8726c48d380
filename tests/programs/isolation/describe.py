"""Lists where the functions and classes of the modules that get patched come from."""

import importlib

MODULES = [
    *("_thread", "asyncio", "fcntl", "os", "pty", "queue", "select", "selectors", "signal", "socket", "sqlite3", "ssl"),
    *("subprocess", "threading", "time", "psycopg2", "billiard.connection", "billiard.synchronize"),
    *("multiprocessing.connection", "multiprocessing.synchronize", "multiprocessing.util"),
]
# Children replace the first three, so that threads inherit the task's context. The project wraps the last two.
EXPECTED = (
    "threading._start_new_thread",
    "threading._start_joinable_thread",
    "threading.Thread.start",
    "socket.socketpair",
)
# Children keep the patch that loads CA certificates on demand.
LAZY_ROOTS = (
    *("load_verify_locations", "set_default_verify_paths", "get_ca_certs", "cert_store_stats"),
    *("_wrap_socket", "_wrap_bio"),
)
EXPECTED += tuple(f"ssl.SSLContext.{name}" for name in LAZY_ROOTS)


def describe(prefix, owner):
    for name, value in vars(owner).items():
        if callable(value) and f"{prefix}.{name}" not in EXPECTED:
            origin = value.__code__.co_filename if hasattr(value, "__code__") else getattr(value, "__module__", "")
            yield f"{prefix}.{name} {type(value).__name__} {origin}"
            if isinstance(value, type) and value.__module__ == prefix:
                yield from describe(f"{prefix}.{name}", value)


NAMES = [line for module in MODULES for line in describe(module, importlib.import_module(module))]
