"""Runs a module as if on macOS or Windows: ``python hide_linux.py darwin|win32 MODULE ARGUMENTS...``.

Only greenworker's modules see the disguise. The standard library and the dependencies have code of their own for those
systems, which could not run here. Opening a path in /proc or /sys ends the process, because its error might be caught.
"""

import builtins
import os
import re
import runpy
import sys
import traceback
import types

PLATFORM = sys.argv.pop(1)

# Patterns of the names that each module lacks
LINUX_ONLY = {
    "os": r"eventfd.*|EFD_.*|sched_[gs]etaffinity|memfd_create|pidfd_open|pipe2|[gs]etres[ug]id|O_PATH|O_TMPFILE",
    "select": r"epoll|EPOLL.*|POLLRDHUP",
    "signal": r"SIGRT.*|SIGPOLL|SIGPWR|sigtimedwait|sigwaitinfo|pidfd_send_signal",
    "socket": r"TCP_(USER_TIMEOUT|KEEPIDLE|CORK|QUICKACK)|SO_(PEERCRED|PASSCRED)|SOCK_(CLOEXEC|NONBLOCK)",
    "time": r"pthread_getcpuclockid|CLOCK_BOOTTIME",
}
UNIX_ONLY = {
    "os": r"fork|register_at_fork|[gs]ete?[ug]id|[gs]etgroups|f?chown|fchmod|sysconf|uname|pread|pwrite|killpg|nice"
    r"|[gs]etsid|[gs]etpgid|[gs]et_blocking|statvfs|getloadavg|WNOHANG|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NOCTTY|NONBLOCK)",
    "select": r"poll|POLL.*|PIPE_BUF",
    "signal": r"SIG(?!(INT|TERM|ABRT|FPE|ILL|SEGV|_DFL|_IGN)$).*|pthread_.*|alarm|[gs]etitimer|siginterrupt",
    "socket": r"AF_UNIX|MSG_DONTWAIT|SO_REUSEPORT|SCM_RIGHTS|send_fds|recv_fds",
    "time": r"clock_gettime.*|CLOCK_.*|tzset",
}
UNIX_MODULES = {
    "_posixsubprocess",
    "fcntl",
    "grp",
    "posix",
    "pty",
    "pwd",
    "resource",
    "syslog",
    "termios",
    "tty",
    "unix_events",
}
TABLES = [LINUX_ONLY, UNIX_ONLY] if PLATFORM == "win32" else [LINUX_ONLY]

real_import = builtins.__import__


class Disguised(types.ModuleType):
    def __getattr__(self, name):
        module = self.__name__
        if (module, name) == ("sys", "platform"):
            return PLATFORM
        if (module, name, PLATFORM) == ("os", "access", "win32"):
            return lambda path, mode: os.access(path, mode)  # without effective_ids
        if any(module in table and re.fullmatch(table[module], name) for table in TABLES):
            sys.exit(f"greenworker used {module}.{name}:\n{''.join(traceback.format_stack())}")
        return getattr(sys.modules[module], name)

    def __setattr__(self, name, value):
        setattr(sys.modules[self.__name__], name, value)


def disguising_import(name, globals=None, locals=None, fromlist=(), level=0):
    importer = (globals or {}).get("__package__") or ""
    if importer.partition(".")[0] == "greenworker":
        if PLATFORM == "win32" and UNIX_MODULES.intersection([*name.split("."), *(fromlist or ())]):
            raise ModuleNotFoundError(f"No module named {name!r}")
        if name == "sys" or name in LINUX_ONLY:
            real_import(name)
            return Disguised(name)
    return real_import(name, globals, locals, fromlist, level)


def refuse_linux_files(event, arguments):
    if event not in {"open", "os.listdir", "os.scandir"} or not re.match(r"/(proc|sys)\b", str(arguments[0])):
        return
    frames = (frame.f_globals.get("__package__") or "" for frame, _ in traceback.walk_stack(sys._getframe(1)))
    caller = next((package for package in frames if package not in {"", "pathlib"}), "")
    if caller.startswith("greenworker"):
        os.write(2, f"greenworker opened {arguments[0]}:\n{''.join(traceback.format_stack())}".encode())
        os._exit(1)


builtins.__import__ = disguising_import
sys.addaudithook(refuse_linux_files)
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
