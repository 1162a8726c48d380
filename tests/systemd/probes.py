"""A Django and Celery project in one file, whose tasks do what ordinary tasks do."""

import ctypes
import mmap
import os
import resource
import shutil
import socket
import subprocess
import time
from pathlib import Path

import psutil
from celery import Celery
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

HERE = Path(__file__).parent
RELEASE = "old"

Path("/run/importers", str(os.getuid())).touch()
settings.configure(
    MEDIA_ROOT=HERE / "media",
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"file": {"class": "logging.FileHandler", "filename": os.environ.get("LOG", HERE / "shop.log")}},
    },
)
__import__("django").setup()

BROKER = os.environ.get("SHOP_BROKER", "redis://127.0.0.1:7391/9")  # a fallback, to which nothing listens
app = Celery("probes", broker=BROKER, backend=BROKER)


@app.task
def variable(name):
    return os.environ.get(name)


@app.task(bind=True)
def describe(self):
    return f"{self.request.hostname.partition('@')[0]} {RELEASE}"


@app.task
def sleep(seconds):
    print("sleep has started", flush=True)
    time.sleep(seconds)


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode:
        raise RuntimeError(f"{done.returncode} {done.stderr[-300:]!r}")
    return done.stdout


def media():
    """Django gives the new file the group of MEDIA_ROOT."""
    default_storage.save("avatars/new.txt", ContentFile(b"picture"))


def executable_memory():
    """cffi's callbacks, which pyOpenSSL uses, need it."""
    mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC).close()
    ctypes.CFUNCTYPE(None)(lambda: None)()


def node():
    assert run("node", "-e", "let n = 0; for (let i = 0; i < 1e6; i++) n += i; console.log(n)") == "499999500000\n"


def chromium():
    page = run(shutil.which("chromium-headless-shell"), "--no-sandbox", "--dump-dom", "data:text/html,<p>hello")
    assert "hello" in page


def cache():
    folder = Path.home() / ".cache" / "shop"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "model").write_text("weights")


def interfaces():
    assert psutil.net_if_addrs()["lo"][0].family == socket.AF_INET


def upload():
    """A web process has left this file in /tmp."""
    assert Path("/tmp/upload").read_text() == "upload\n"


def resources():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    run("ionice", "-c3", "taskset", "-c", str(min(os.sched_getaffinity(0))), "nice", "true")


def shared_directory():
    folder = HERE / "media" / "reports"
    folder.mkdir(exist_ok=True)
    folder.chmod(0o2775)


def setgid_program():
    """Like Postfix's sendmail, this program needs a group that its caller lacks."""
    assert run("/usr/local/bin/postdrop", "-gn") == "mail\n"


def system_file():
    Path("/usr/share/shop/file").write_text("changed")


def device():
    os.close(os.open("/dev/gpu", os.O_RDWR))


def sandbox():
    run("unshare", "--user", "--map-root-user", "chroot", "/", "true")


def address_family():
    try:
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW).close()
    except PermissionError:  # the kernel's answer to any ordinary user
        return


ORDINARY = (media, executable_memory, node, chromium, cache, interfaces, upload, resources, shared_directory)


@app.task
def probe():
    """Return the names of the probes that fail, and print why."""
    failed = []
    for function in (*ORDINARY, setgid_program, system_file, device, sandbox, address_family):
        try:
            function()
        except Exception as exc:
            print(f"{function.__name__}: {exc!r}", flush=True)
            failed.append(function.__name__)
    return " ".join(failed)
