"""
Starts and stops a whole cluster on this machine (`edgekube up`, `edgekube down`).

In a sandbox (the default where the machine is not a board) server, broker, agent, podman, pods and Services
all live in namespaces of their own. The API server listens on the host's 127.0.0.1. See `host_network`
for outgoing connections, and `port_publisher` for incoming ones.
"""

import socket
import sys
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.client import kubeconfig
from edgekube.client.errors import Unreachable
from edgekube.client.rest import RestClient
from edgekube.config import saved_options
from edgekube.config.cluster_name import check_name, stored_name
from edgekube.config.node_options import SHARED_DISK
from edgekube.config.options import UpOptions, family_flags
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.machine import host_network, own_node, sandbox

Say = Callable[[str], None]
REQUEST_TIMEOUT_SECONDS = 10.0
POLL = 0.1
MAX_POLL = 5.0
"""Seconds between two looks while waiting."""


class UpError(EdgekubeError):
    """The cluster did not start; the message says why and what to do."""


class NotFoundError(UpError):
    """The API server has no such object."""


def up(options: UpOptions, say: Say) -> None:
    """Start the cluster and wait until its node is Ready; harmless when it runs already."""
    paths = ServerPaths(options.data_dir / "server")
    if check_start(options) is None:
        if stored_name(paths):
            since = datetime.fromtimestamp(paths.name.stat().st_mtime).astimezone()
            say(f"resuming cluster {options.name} of {since:%Y-%m-%d %H:%M} in {options.data_dir}")
        else:
            say(f"creating cluster {options.name} in {options.data_dir}")
        say("starting server and agent" + (" in a sandbox" if options.sandbox else ""))
        start_supervisor(options)
    else:
        say("already up")
    wait_ready(options, say)


def check_start(options: UpOptions) -> sandbox.MachineRef | None:
    """Return the supervisor if it runs already; raises EdgekubeError for options that the cluster cannot get."""
    paths = ServerPaths(options.data_dir / "server")
    check_name(options.name, paths)
    if options.sandbox:
        host_network.check_host(online=not options.offline, publish_address=options.publish_address)
    handle = sandbox.find(options.run_dir, options.name)
    logs = sandbox.log_dir_of(handle.pid) if handle else None
    if logs is not None and logs.resolve() != (options.data_dir / "logs").resolve():
        raise UpError(
            f"--data-dir {options.data_dir}: a cluster {options.name} runs already, with {logs.parent}; choose another --name"
        )
    # A server that was started without `up` has no options of it.
    if stored_name(paths) and (options.data_dir / saved_options.FILE).exists():
        saved = saved_options.load_options(options.data_dir)
        handle = handle or sandbox.find(Path(saved.run_dir), options.name)
        saved_options.check_options(options, saved, is_running=handle is not None)
    return handle


def start_supervisor(options: UpOptions) -> None:
    """Start the process that runs server and agent; raises UpError."""
    with listen(options.port) as listener:
        machine = machine_of(options, listener.fileno())
        saved_options.save_options(options)
        sandbox.start(machine, (listener.fileno(),))


def down(options: UpOptions, say: Say) -> None:
    """Stop the cluster; what it stored stays in the data directory."""
    running = sandbox.find(options.run_dir, options.name) is not None
    say(f"stopping cluster {options.name}" if running else f"cluster {options.name} is not running")
    # An agent that somebody runs without `up` keeps its pods.
    ours = sandbox.was_started(options.run_dir, options.name)
    sandbox.stop(options.run_dir, options.name)
    if ours and not options.sandbox:
        from edgekube.joining.node_cleanup import clear_node  # noqa: PLC0415 - a sandbox takes everything with it

        clear_node(agent_paths(options), cgroup_of(options))
    # What another machine of that name still uses is not worth waiting for.
    sandbox.remove_cgroups(cgroup_of(options), seconds=sandbox.RELEASE if ours else 0.0)


def cgroup_of(options: UpOptions) -> str:
    """Return the cgroup all of the machine's pods live below."""
    return f"/{options.name}"


def listen(port: int, *, is_shared: bool = False) -> socket.socket:
    """Return the API's listening socket on 127.0.0.1; raises UpError when the port is taken."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
    try:
        listener.bind(("127.0.0.1", port))
    except OSError as error:
        listener.close()
        hint = f"see who has it: ss -ltnp 'sport = :{port}'; or choose another: --port {port + (10000 if port < 50000 else -10000)}"
        raise UpError(f"127.0.0.1:{port}: {error.strerror}; {hint}") from error
    listener.listen(512)
    return listener


def machine_of(options: UpOptions, listen_fd: int) -> sandbox.Machine:
    """Return what the supervisor is to run."""
    program = [sys.executable, "-m", "edgekube.cli.main"]
    addresses = options.node_addresses if options.sandbox else (options.address,)
    token = ServerPaths(options.data_dir / "server").node_token
    is_online = options.sandbox and not options.offline
    is_published = options.sandbox and bool(options.publish_address)
    server = [
        *program,
        "server",
        "--data-dir",
        str(options.data_dir / "server"),
        "--cluster",
        options.name,
        "--listen-fd",
        str(listen_fd),
        "--advertise",
        addresses[0],
        "--external-port",
        str(options.port),
        *(["--bind", "127.0.0.1", "--bind", addresses[0]] if options.sandbox else []),
        *family_flags(options.families),
        "--network",
        options.network,
        *(() if options.ingress else ("--no-ingress",)),
    ]
    agent = [
        *program,
        "agent",
        "--data-dir",
        str(options.data_dir / "agent"),
        "--server",
        "https://127.0.0.1:6443",
        "--await-token-file",
        "--token-file",
        str(token),
        "--node-name",
        options.node_name,
        *(["--node-ip", addresses[0]] if options.sandbox else []),
        "--cgroup-root",
        cgroup_of(options),
        *(SHARED_DISK if options.sandbox else ()),
        *options.agent_flags,
    ]
    if is_online:
        agent.append(host_network.AGENT_FLAG)
    host_children = []
    if is_published:
        server.append(f"--published-address={options.publish_address}")
        admin = ServerPaths(options.data_dir / "server").kubeconfig
        host_children.append(
            host_network.port_publisher(admin, options.publish_address, server_address=addresses[0])
        )
    return sandbox.Machine(
        online=is_online,
        host_children=host_children,
        name=options.name,
        run_dir=options.run_dir,
        log_dir=options.data_dir / "logs",
        children=(("server", server), ("agent", agent)),
        addresses=tuple(f"{each}/{64 if ':' in each else 24}" for each in addresses)
        if options.sandbox
        else (),
        isolated=options.sandbox,
    )


def wait_ready(options: UpOptions, say: Say, *, supervised: bool = True) -> None:
    """Wait for the API, then for the node, of a supervisor or else of systemd; raises UpError with the end of the logs."""
    paths = ServerPaths(options.data_dir / "server")
    deadline = time.monotonic() + options.patience
    api: Api | None = None
    said = False
    while (began := time.monotonic()) < deadline:
        machine = sandbox.find(options.run_dir, options.name)
        if machine is None and supervised:
            raise UpError(f"the supervisor ended\n{log_tails(options)}")
        if paths.kubeconfig.exists():
            # Until it is ready, the file may be that of the last start, with another port.
            if api is None or not said:
                api = Api(kubeconfig.load((paths.kubeconfig,)))
            if api.ready():
                if not said:
                    say(f"API server ready at {api.access.server}")
                    said = True
                if api.node_ready(options.node_name):
                    say(f"node {options.node_name} Ready")
                    return
                # Joining makes the Node before the board has its membership.
                if api.node_missing(options.node_name) and own_node.forget_membership(
                    agent_paths(options), machine
                ):
                    say(f"node {options.node_name} was deleted; it joins again")
        # On a slow board, asking all the time would take the processor from what is waited for.
        time.sleep(min(POLL + 3 * (time.monotonic() - began), MAX_POLL))
    logs = log_tails(options) if supervised else "See why: sudo edgekube status"
    raise UpError(f"not ready after {options.patience:.0f} s\n{logs}")


def wait_for(condition: Callable[[], bool], what: str, *, patience: float = 120.0) -> None:
    """Look again and again until `condition` holds; raises UpError naming `what` was waited for."""
    deadline = time.monotonic() + patience
    while not condition():
        if time.monotonic() > deadline:
            raise UpError(f"timed out after {patience:.0f} s waiting until {what}")
        time.sleep(POLL)


def log_tails(options: UpOptions, *, lines: int = 8) -> str:
    """Return the last lines of every log."""
    text = ""
    for file in sorted((options.data_dir / "logs").glob("*.log")):
        tail = file.read_text(errors="replace").splitlines()[-lines:]
        text += f"--- {file}\n" + "".join(line + "\n" for line in tail)
    return text


class Api:
    """Blocking calls to the local API server."""

    def __init__(self, access: kubeconfig.ClientConfig) -> None:
        self.access = access

    def ready(self) -> bool:
        """Tell whether /readyz says ok."""
        try:
            return self.call("GET", "/readyz") == b"ok"
        except UpError:
            return False

    def node_ready(self, name: str) -> bool:
        """Tell whether the node's Ready condition is True."""
        try:
            node = self.json("GET", f"/api/v1/nodes/{name}")
        except UpError:
            return False
        return is_condition_true(node, "Ready")

    def node_missing(self, name: str) -> bool:
        """Tell whether the server says that there is no such Node."""
        try:
            self.call("GET", f"/api/v1/nodes/{name}")
        except NotFoundError:
            return True
        except UpError:
            return False
        return False

    def json(
        self, method: str, path: str, body: object = None, *, content_type: str = "application/json"
    ) -> Any:
        """Call and decode; raises UpError."""
        data = b"" if body is None else msgspec.json.encode(body)
        return msgspec.json.decode(self.call(method, path, data, content_type=content_type))

    def call(
        self, method: str, path: str, body: bytes = b"", *, content_type: str = "application/json"
    ) -> bytes:
        """Call and return the answer's body; raises UpError."""
        resource, _, query = path.partition("?")
        parameters = parse_qsl(query, keep_blank_values=True)
        try:
            with RestClient(self.access, seconds=REQUEST_TIMEOUT_SECONDS) as client:
                return client.request(
                    method, resource, parameters, body=body, accept="*/*", content_type=content_type
                )
        except StatusError as error:
            kind = NotFoundError if isinstance(error, NotFound) else UpError
            raise kind(f"{method} {path}: {error.code} {error}") from error
        except Unreachable as error:
            raise UpError(f"{method} {path}: {error}") from error


def agent_paths(options: UpOptions) -> AgentPaths:
    """Return where the machine's agent keeps its files."""
    return AgentPaths(options.data_dir / "agent")
