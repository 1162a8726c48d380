"""A private RabbitMQ with its own node name, ports, data folder and cookie, so that tests can kill it."""

from __future__ import annotations

import itertools
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import time
from functools import cached_property
from pathlib import Path

from tests.support.servers.conda import in_conda

# Debian's wrapper in /usr/sbin insists on /var/lib/rabbitmq. scripts/test-brokers sets this to another release.
BINARIES = Path(os.environ.get("TEST_RABBITMQ") or in_conda("lib/rabbitmq/sbin") or "/usr/lib/rabbitmq/bin")
START_TIMEOUT = 100.0
STOP_TIMEOUT = 30.0
CONTROL_TIMEOUT = 60.0
# These ports are below Linux's ephemeral range, so they are still free when a server starts later or restarts. Each
# of xdist's processes has its own share, and shuffles it in case another test run is going on.
PROCESS_NUMBER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
OWN_PORTS = range(10_000 + PROCESS_NUMBER, 32_768, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
PORTS = itertools.cycle(random.sample(OWN_PORTS, k=len(OWN_PORTS)))


def missing() -> str | None:
    """Return why RabbitMQ cannot be started on this machine, or None."""
    if not (BINARIES / "rabbitmq-server").exists():
        return "no rabbitmq-server here (apt-get install rabbitmq-server)"
    return None


def free_port() -> int:
    """Return an unused TCP port on 127.0.0.1."""
    for port in PORTS:
        with socket.socket() as listener:
            try:
                listener.bind(("127.0.0.1", port))
            except OSError:
                continue  # in use
        return port
    raise AssertionError("PORTS never end")


class RabbitMQ:
    """A broker process. ``config`` is appended to its rabbitmq.conf. The user and the password are both guest."""

    def __init__(self, folder: Path, config: str = "") -> None:
        self.folder = folder
        self.port = free_port()
        self._distribution_port = free_port()
        self._node = f"greenworker-{self.port}@localhost"
        self._cookie = secrets.token_hex(16)
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("RABBITMQ_")},
            "HOME": str(folder),
            "ERL_EPMD_PORT": str(free_port()),
            "RABBITMQ_NODENAME": self._node,
            "RABBITMQ_DIST_PORT": str(self._distribution_port),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(folder / "mnesia"),
            "RABBITMQ_LOG_BASE": str(folder / "log"),
            "RABBITMQ_PID_FILE": str(folder / "pid"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none",
            "LANG": "C.UTF-8",
        }
        self._config = config
        self._process: subprocess.Popen[bytes] | None = None
        self._vhosts = itertools.count(1)
        self._used_vhosts: list[str] = []
        self._callers = itertools.count(1)

    @property
    def pid(self) -> int | None:
        """The leader of its process group, or None if it is not running."""
        return None if self._process is None else self._process.pid

    @property
    def url(self) -> str:
        """The URL of the default virtual host."""
        return self.url_of("%2F")

    def url_of(self, vhost: str, port: int | None = None) -> str:
        """Return the URL of a virtual host. Pass ``port`` to go through a proxy."""
        return f"amqp://guest:guest@127.0.0.1:{port or self.port}/{vhost}"

    def start(self) -> None:
        """Start the broker and wait until it accepts connections."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._write_files()
        with (self.folder / "output").open("ab") as output:
            self._process = subprocess.Popen(
                [BINARIES / "rabbitmq-server"],
                env=self._environment,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._wait_until_ready(time.monotonic() + START_TIMEOUT)

    def stop(self) -> None:
        """Stop the broker gracefully, and its epmd. Idempotent."""
        self._terminate(signal.SIGTERM)
        subprocess.run(["epmd", "-kill"], env=self._environment, capture_output=True, timeout=STOP_TIMEOUT, check=False)

    def kill(self) -> None:
        """Kill the broker with SIGKILL, so that it writes nothing more."""
        self._terminate(signal.SIGKILL)

    def restart(self) -> None:
        """Stop and start on the same port, with the same data."""
        self._terminate(signal.SIGTERM)
        self.start()

    def ctl(self, *arguments: str) -> str:
        """Run ``rabbitmqctl`` and return its output. Starting Elixir takes two seconds."""
        return self._run([str(BINARIES / "rabbitmqctl"), "-q", "-n", self._node, *arguments])

    def evaluate(self, expression: str) -> str:
        """Evaluate an Erlang expression, ending in a dot, in the broker. With ``erl_call`` this takes milliseconds."""
        erl_call = shutil.which(in_conda("lib/erlang/bin/erl_call") or "erl_call")
        if erl_call is None:
            return self.ctl("eval", expression)
        address = f"127.0.0.1:{self._distribution_port}"
        # Use a unique name: the broker refuses a caller if it has not yet noticed that the last one of that name left.
        caller = f"caller-{os.getpid()}-{next(self._callers)}"
        answer = self._run([erl_call, "-address", address, "-h", caller, "-c", self._cookie, "-e"], expression + "\n")
        if not answer.startswith("{ok, "):
            raise RuntimeError(f"RabbitMQ could not evaluate {expression!r}: {answer}")
        return answer.removeprefix("{ok, ").removesuffix("}")

    @cached_property
    def major(self) -> int:
        """The major version of the broker."""
        return int(self.evaluate("rabbit:product_version().").strip('"').partition(".")[0])

    def new_vhost(self, default_queue_type: str | None = None) -> str:
        """Create a virtual host and return its URL."""
        if self._process is not None and self._process.poll() is not None:
            self.start()  # a crash has failed one test, and need not fail all later ones
        name = f"test{next(self._vhosts)}"
        metadata = "" if default_queue_type is None else f'#{{default_queue_type => <<"{default_queue_type}">>}}, '
        self.evaluate(
            f'ok = rabbit_vhost:add(<<"{name}">>, {metadata}<<"tests">>),'
            f"ok = rabbit_auth_backend_internal:set_permissions("
            f'<<"guest">>, <<"{name}">>, <<".*">>, <<".*">>, <<".*">>, <<"tests">>).'
        )
        self._used_vhosts.append(name)
        return self.url_of(name)

    def discard_vhosts(self) -> None:
        """Delete what ``new_vhost`` has made, in the background. 500 idle quorum queues use 10 % of a core."""
        if not self._used_vhosts or self._process is None or self._process.poll() is not None:
            return
        names = ", ".join(f'<<"{name}">>' for name in self._used_vhosts)
        self._used_vhosts.clear()
        self.evaluate(f'spawn(fun() -> [catch rabbit_vhost:delete(V, <<"tests">>) || V <- [{names}]] end), ok.')

    def delete_vhost(self, url: str) -> None:
        """Delete a virtual host. A test that leaves many messages must, or they slow down all later tests."""
        self.evaluate(f'ok = rabbit_vhost:delete(<<"{url.rpartition("/")[2]}">>, <<"tests">>).')

    def listen_with_tls(self, certificate: Path, key: Path) -> int:
        """Open a TLS listener on the running broker and return its port."""
        port = free_port()
        self.evaluate(
            "{ok, _} = application:ensure_all_started(ssl),"
            f'ok = rabbit_networking:start_ssl_listener({{"127.0.0.1", {port}}},'
            f' [{{certfile, "{certificate}"}}, {{keyfile, "{key}"}}], 1).'
        )
        return port

    def set_consumer_timeout(self, timeout_ms: int, tick_interval_ms: int) -> None:
        """Change it for the channels that are opened from now on."""
        self.evaluate(
            f"application:set_env(rabbit, consumer_timeout, {timeout_ms}),"
            f"application:set_env(rabbit, channel_tick_interval, {tick_interval_ms})."
        )

    def set_password(self, user: str, password: str) -> None:
        """Create the user if necessary, and set the password. Use ``allow`` to grant permissions."""
        self.evaluate(
            f'catch rabbit_auth_backend_internal:add_user(<<"{user}">>, <<"{password}">>, <<"tests">>),'
            f'ok = rabbit_auth_backend_internal:change_password(<<"{user}">>, <<"{password}">>, <<"tests">>).'
        )

    def allow(self, user: str, vhost: str, names: str = ".*", *, declares: str | None = None) -> None:
        """Grant permissions on names matching the regex ``names``. ``declares`` overrides it for "configure"."""
        rights = ", ".join(f'<<"{each}">>' for each in (names if declares is None else declares, names, names))
        self.evaluate(
            f'ok = rabbit_auth_backend_internal:set_permissions(<<"{user}">>, <<"{vhost}">>, {rights}, <<"tests">>).'
        )

    def log(self) -> str:
        """Return the broker's log, for failure messages."""
        return "\n".join(path.read_text(errors="replace") for path in sorted((self.folder / "log").glob("*.log")))

    def _write_files(self) -> None:
        (self.folder / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self.port}\n"
            "log.console = false\n"
            "vm_memory_high_watermark.absolute = 4GB\n"
            "disk_free_limit.absolute = 50MB\n"
            "max_message_size = 134217728\n"  # as in RabbitMQ 3
            f"{self._config}\n"
        )
        (self.folder / "enabled_plugins").write_text("[].\n")
        cookie = self.folder / ".erlang.cookie"
        if not cookie.exists():
            cookie.write_text(self._cookie)
            cookie.chmod(0o400)

    def _wait_until_ready(self, deadline: float) -> None:
        while time.monotonic() < deadline:
            if self._process is None or self._process.poll() is not None:
                break
            try:
                with socket.create_connection(("127.0.0.1", self.port), timeout=5.0) as probe:
                    probe.sendall(b"AMQP\0\0\x09\x01")
                    if probe.recv(1) == b"\x01":  # connection.start: it speaks AMQP
                        return
            except OSError:
                time.sleep(0.05)
        self.kill()
        output = (self.folder / "output").read_text(errors="replace")
        raise RuntimeError(f"RabbitMQ did not start; it printed:\n{output}\n{self.log()}")

    def _terminate(self, how: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        try:
            os.killpg(process.pid, how)
            process.wait(STOP_TIMEOUT)
        except ProcessLookupError:
            process.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(STOP_TIMEOUT)

    def _run(self, command: list[str], standard_input: str = "") -> str:
        done = subprocess.run(
            command,
            env=self._environment,
            input=standard_input,
            capture_output=True,
            text=True,
            timeout=CONTROL_TIMEOUT,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{command[0]} failed ({done.returncode}): {done.stdout}{done.stderr}")
        return done.stdout
