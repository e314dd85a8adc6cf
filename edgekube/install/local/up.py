"""Start and stop a complete cluster on this machine, for `edgekube up` and `edgekube down`.

By default, the cluster runs in its own Linux namespaces (a sandbox), except on a board such as a Raspberry
Pi. The sandbox contains the server, MQTT broker, agent, podman, pods and Services, and the API server listens
on the host's 127.0.0.1. See `host_network` for outgoing connections, and `port_publisher` for incoming
connections.
"""

import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.client import kubeconfig
from edgekube.client.errors import OUTAGE_ERRORS, Unreachable
from edgekube.client.rest import RestClient
from edgekube.config import saved_options
from edgekube.config.cluster_name import check_name, stored_name
from edgekube.config.membership import joined_name
from edgekube.config.node_options import SHARED_DISK_FLAGS
from edgekube.config.options import UpOptions, family_flags
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.install import fixed_settings, service_settings
from edgekube.install.local import health, host_network, sandbox
from edgekube.install.local.sandbox import MachineRef
from edgekube.install.settings import AGENT, BOTH, SERVER, Settings
from edgekube.install.systemd import RestartUnit
from edgekube.install.units import unit_name
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import mirror_exists, remove_mirrored
from edgekube.lib.problems import ProblemError
from edgekube.lib.process.liveness import children_of

ProgressReporter = Callable[[str], None]
REQUEST_TIMEOUT_SECONDS = 10.0
POLL_SECONDS = 0.1
MAX_POLL_SECONDS = 5.0
"""The maximum interval between readiness checks."""
RESERVED_SETTINGS = ("port", "bind", "advertise", "published-address", "network", "server", "token-file")
"""The settings that connect the server, the agent and the host."""
AGENT_CMDLINE = b"\0edgekube.cli.main\0agent\0"


class UpError(EdgekubeError):
    """The cluster did not start. The message explains why and what to do."""


class NotFoundError(UpError):
    """The API server has no such object."""


class OutageError(UpError):
    """The API server is unreachable or unavailable, so the same request may succeed later."""


def up(options: UpOptions, report: ProgressReporter) -> None:
    """Start a cluster on this machine unless it is running, and wait until its node is Ready."""
    paths = ServerPaths(options.data_dir / "server")
    if check_start(options) is None:
        if stored_name(paths):
            report(f"resuming cluster {options.name} in {options.data_dir}")
        else:
            report(f"creating cluster {options.name} in {options.data_dir}")
        report("starting server and agent" + (" in a sandbox" if options.sandbox else ""))
        start_supervisor(options)
    else:
        report("already up")
    wait_ready(options, report)


def check_start(options: UpOptions) -> sandbox.MachineRef | None:
    """Check that `edgekube up` can start the cluster with these options.

    Returns:
        The cluster's supervisor process if it is already running, or else None.

    Raises:
        EdgekubeError: The options conflict with the existing cluster, or the host cannot support them.
    """
    paths = ServerPaths(options.data_dir / "server")
    check_name(options.name, paths)
    if options.sandbox:
        host_network.check_host(online=not options.offline, publish_address=options.publish_address)
    handle = sandbox.find(options.run_dir, options.name)
    logs = sandbox.log_dir_of(handle.pid) if handle else None
    if logs is not None and logs.resolve() != (options.data_dir / "logs").resolve():
        raise UpError(
            f"--data-dir {options.data_dir}: a cluster named {options.name} is already running "
            f"in {logs.parent}. Choose another --name"
        )
    # A server that was not started by `up` has no saved options.
    if stored_name(paths) and mirror_exists(options.data_dir / saved_options.FILE):
        saved = saved_options.load_options(options.data_dir)
        handle = handle or sandbox.find(Path(saved.run_dir), options.name)
        saved_options.check_options(options, saved, is_running=handle is not None)
    return handle


def start_supervisor(options: UpOptions) -> None:
    """Start the supervisor process that runs the server and the agent.

    Raise UpError if the API server's port is in use.
    """
    with listen(options.port) as listener:
        machine = machine_of(options, listener.fileno())
        saved_options.save_options(options)
        sandbox.start(machine, (listener.fileno(),))


def down(options: UpOptions, report: ProgressReporter) -> None:
    """Stop the cluster that `edgekube up` started. Its data stays in the data directory."""
    running = sandbox.find(options.run_dir, options.name) is not None
    report(f"stopping cluster {options.name}" if running else f"cluster {options.name} is not running")
    # Do not remove the pods of an agent that was started without `up`.
    started_by_up = sandbox.was_started(options.run_dir, options.name)
    sandbox.stop(options.run_dir, options.name)
    if started_by_up and not options.sandbox:
        from edgekube.agent.joining.node_cleanup import clear_node  # noqa: PLC0415 - not needed for a sandbox

        clear_node(agent_paths(options), cgroup_of(options))
    # Do not wait for cgroups that another cluster with the same name may still be using.
    sandbox.remove_cgroups(
        cgroup_of(options), seconds=sandbox.CGROUP_RELEASE_SECONDS if started_by_up else 0.0
    )


def cgroup_of(options: UpOptions) -> str:
    """Return the parent cgroup of all pods of this cluster."""
    return f"/{options.name}"


def listen(port: int, *, is_shared: bool = False) -> socket.socket:
    """Open the API server's listening socket on 127.0.0.1. Raise UpError if the port is in use."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
    try:
        listener.bind(("127.0.0.1", port))
    except OSError as error:
        listener.close()
        hint = (
            f"to see which program uses it, run: ss -ltnp 'sport = :{port}'. Or choose another: "
            f"--port {port + (10000 if port < 50000 else -10000)}"
        )
        raise UpError(
            f"cannot listen on 127.0.0.1:{port}: {error.strerror}; {hint}", problem_reason="PortInUse"
        ) from error
    listener.listen(512)
    return listener


def machine_of(options: UpOptions, listen_fd: int) -> sandbox.Machine:
    """Return the namespace settings and the server and agent commands for `edgekube up`.

    The server inherits the listening socket `listen_fd`.
    """
    program = [sys.executable, "-m", "edgekube.cli.main"]
    addresses = options.node_addresses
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
        # Without a sandbox, the server follows the machine's address.
        *(["--advertise", addresses[0]] if options.sandbox else []),
        "--external-port",
        str(options.port),
        *(["--bind", "127.0.0.1", "--bind", addresses[0]] if options.sandbox else []),
        *family_flags(options.families),
        "--network",
        options.network,
        *_flags(options, SERVER),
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
        *(SHARED_DISK_FLAGS if options.sandbox else ()),
        *_flags(options, AGENT),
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


def _flags(options: UpOptions, service: str) -> list[str]:
    known = service_settings.keys_of(service)
    return [
        flag
        for key, value in options.settings.items()
        if key in known
        for flag in known[key].arguments(value)
    ]


def own_settings(options: UpOptions) -> dict[str, Any]:
    """Return the settings that follow from the options of `edgekube up`."""
    _, pods, _, services = family_flags(options.families)
    return {
        "cluster": options.name,
        "node-name": options.node_name,
        "cgroup-root": cgroup_of(options),
        "port": options.port,
        "cluster-cidr": pods,
        "service-cidr": services,
        "network": options.network,
    }


def check_settings(options: UpOptions, changed: Iterable[str]) -> None:
    """Raise EdgekubeError if the settings are invalid, or if a key in `changed` is reserved for `up`."""
    for key in changed:
        if key in {*fixed_settings.KEYS, *RESERVED_SETTINGS}:
            raise UpError(
                f"{key} cannot be changed here, because `edgekube up` chooses it. For the options that "
                "affect it, see: edgekube up --help"
            )
    values = {**own_settings(options), **options.settings}
    service_settings.checked_arguments(Settings(BOTH, values), has_token=False)


def wait_ready(options: UpOptions, report: ProgressReporter, *, supervised: bool = True) -> None:
    """Wait until the API server and then the node are ready.

    Args:
        options: The cluster's options, including the timeout.
        report: A function that prints a progress message.
        supervised: True if edgekube's own supervisor runs the cluster, or False if systemd does.

    Raises:
        ProblemError: The server or the agent refuses to start, or keeps exiting.
        UpError: The supervisor exited or the timeout expired. For a supervised cluster, the message includes
            the last lines of the logs.
    """
    paths = ServerPaths(options.data_dir / "server")
    began = time.monotonic()
    deadline = began + options.timeout_seconds
    api: Api | None = None
    api_was_ready = False
    services: list[health.LocalService] = []
    while (poll_started_at := time.monotonic()) < deadline:
        machine = sandbox.find(options.run_dir, options.name)
        if machine is None and supervised:
            raise UpError(
                "the cluster did not start, because the supervisor exited (the process that runs "
                f"the server and the agent)\n{log_tails(options)}"
            )
        services = (
            health.supervised_services(options)
            if supervised
            else health.installed_services(Settings(BOTH, {"data-dir": str(options.data_dir)}))
        )
        if failure := health.start_failure(services, since=began):
            raise ProblemError(failure)
        # The supervisor accepts connections for the server, so a request would hang until the server starts.
        if paths.kubeconfig.exists() and services and (api_was_ready or services[0].files.is_started()):
            # Until the server is ready, the kubeconfig may be from the previous start and name another port.
            if api is None or not api_was_ready:
                api = Api(kubeconfig.load((paths.kubeconfig,)))
            if api.ready():
                if not api_was_ready:
                    report(f"API server ready at {api.access.server}")
                    api_was_ready = True
                # A node keeps its name when the machine's host name changes.
                name = joined_name(agent_paths(options)) or options.node_name
                if api.node_ready(name) and services[-1].files.is_started():
                    report(f"node {name} Ready")
                    return
                # Joining creates the Node before the membership, so a membership without a Node means that
                # the Node was deleted.
                if api.node_missing(name) and forget_membership(agent_paths(options), machine):
                    report(f"node {name} was deleted from the cluster, so it is joining again")
        pause_after_poll(poll_started_at)
    logs = log_tails(options) if supervised else "See why: sudo edgekube status"
    problems = "".join(f"{each}\n" for each in health.problems_of(health.check(services)))
    raise UpError(
        f"the cluster is not ready after {options.timeout_seconds:.0f} s\n{problems}{logs}",
        problem_reason="NotStarted",
    )


def pause_after_poll(started_at: float) -> None:
    """Sleep after a check that began at `started_at`, in seconds of `time.monotonic`.

    The pause is longer on a slow board, where the checks would take CPU time from the starting cluster.
    """
    time.sleep(min(POLL_SECONDS + 3 * (time.monotonic() - started_at), MAX_POLL_SECONDS))


def wait_for(condition: Callable[[], bool], what: str, *, timeout_seconds: float = 120.0) -> None:
    """Poll until `condition` returns True.

    Args:
        condition: The function to poll.
        what: The condition in words, which completes "waiting until ..." in the error message.
        timeout_seconds: The maximum time to wait.

    Raises:
        UpError: The timeout expired.
    """
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            raise UpError(f"timed out after {timeout_seconds:.0f} s waiting until {what}")
        time.sleep(POLL_SECONDS)


def log_tails(options: UpOptions, *, lines: int = 8) -> str:
    """Return the last lines of each log file of the cluster that `edgekube up` runs."""
    text = ""
    for file in sorted((options.data_dir / "logs").glob("*.log")):
        tail = file.read_text(errors="replace").splitlines()[-lines:]
        text += f"--- {file}\n" + "".join(line + "\n" for line in tail)
    return text


class Api:
    """A minimal blocking client for the local API server."""

    def __init__(self, access: kubeconfig.ClientConfig) -> None:
        self.access = access

    def ready(self) -> bool:
        """Return True if `/readyz` reports that the API server is ready."""
        try:
            return self.call("GET", "/readyz") == b"ok"
        except UpError:
            return False

    def node_ready(self, name: str) -> bool:
        """Return True if the node's Ready condition is True."""
        try:
            node = self.json("GET", f"/api/v1/nodes/{name}")
        except UpError:
            return False
        return is_condition_true(node, "Ready")

    def node_missing(self, name: str) -> bool:
        """Return True if the API server responds that the Node does not exist."""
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
        """Like `call`, but encode the request body and decode the response as JSON.

        Args:
            path: The URL path, optionally with a query string.
            body: The value to encode as JSON. If it is None, the request body is empty.
        """
        data = b"" if body is None else msgspec.json.encode(body)
        return msgspec.json.decode(self.call(method, path, data, content_type=content_type))

    def call(
        self, method: str, path: str, body: bytes = b"", *, content_type: str = "application/json"
    ) -> bytes:
        """Send a request to the API server and return the body of the response.

        Args:
            method: The HTTP method.
            path: The URL path, optionally with a query string.
            body: The request body.
            content_type: The media type of the request body.

        Raises:
            UpError: The request failed. A 404 raises the subclass NotFoundError, and an unreachable or
                unavailable server raises OutageError.
        """
        resource, _, query = path.partition("?")
        parameters = parse_qsl(query, keep_blank_values=True)
        try:
            with RestClient(self.access, seconds=REQUEST_TIMEOUT_SECONDS) as client:
                return client.request(
                    method, resource, parameters, body=body, accept="*/*", content_type=content_type
                )
        except StatusError as error:
            kind = UpError
            if isinstance(error, NotFound):
                kind = NotFoundError
            elif isinstance(error, OUTAGE_ERRORS):
                kind = OutageError
            raise kind(f"API request failed: {method} {path}: {error.code} {error}") from error
        except Unreachable as error:
            raise OutageError(f"cannot reach the API server for {method} {path}: {error}") from error


def agent_paths(options: UpOptions) -> AgentPaths:
    """Return the file paths of the agent that `edgekube up` runs."""
    return AgentPaths(options.data_dir / "agent")


def forget_membership(paths: AgentPaths, machine: MachineRef | None) -> bool:
    """Delete the record that this node has joined, and restart the agent so that it joins again.

    This works only for root on the machine that runs the server. A node on any other machine needs a new join
    token from an administrator.

    Args:
        paths: The paths of the agent's files.
        machine: The supervisor process that restarts the agent, or None if systemd runs the agent.

    Returns:
        True if the record existed.
    """
    if not mirror_exists(paths.membership):
        return False
    remove_mirrored(paths.membership)
    if machine is None:
        RestartUnit(unit_name("agent")).apply()
        return True
    for pid in children_of(machine.pid):
        with contextlib.suppress(OSError):
            if AGENT_CMDLINE in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGTERM)
    return True
