"""Run `enroll`, the subprocess that joins this node to a cluster, on behalf of the agent.

The agent runs the subprocess at its first start, and again whenever no MQTT broker has been reachable for a
while, or the brokers have a new CA.
"""

import asyncio
import contextlib
import logging
import os
import random
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.config import membership
from edgekube.config.joining import token_erasure, trust
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.membership import Membership, NotJoined
from edgekube.config.options import API_PORT, AUTO, AgentOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.config.websocket import last_server, with_configured_url
from edgekube.host.board.facts import serial_number
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.aio import race, run_until_event, wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import FatalError
from edgekube.lib.filesystem.checked import DamagedFile, mirror_exists, read_checked_mirror
from edgekube.lib.net.hosts import is_loopback, url_host
from edgekube.lib.problems import Problem, ProblemError
from edgekube.lib.process.children import die_with_parent
from edgekube.lib.process.liveness import unless_hung
from edgekube.protocol.base import ConnectionState
from edgekube.protocol.mqtt import MqttTransport

log = logging.getLogger(__name__)

FIRST_SEARCH_SECONDS = 20.0
"""The time without a broker connection before the first search for the server."""
MAX_SEARCH_SECONDS = 200.0
"""The maximum delay between searches. The delay doubles after each search."""
REPLACEMENT_CHECK_SECONDS = 5.0
FIRST_SWITCH_SECONDS = 0.5
"""The time after a broker could not be verified until the node requests new CAs. The delay then doubles."""


def ensure_member(options: AgentOptions, paths: AgentPaths) -> Membership:
    """Return this node's record of its cluster membership, after joining a cluster if needed.

    Joining blocks until the node is approved, which can take days.

    Raises:
        NotJoined: The node has no way to verify a server, its join token is for a different cluster than the
            one that it has joined, or joining failed.
        ProblemError: The node has no join token, and has lost the CA hash of its cluster.
    """
    try:
        member = membership.load(paths.membership)
    except NotJoined:
        servers = [options.server or AUTO]
    else:
        _refuse_token_of_another_cluster(options, paths)
        if not membership.is_copied(paths, serial_number(SystemFiles(Path("/")))):
            _erase_unneeded_token(options, paths)
            return member
        servers = _known_servers(options, member)
    command = _command(paths, options.node_name, servers=servers, websocket_url=options.websocket_url)
    if options.token_file is None:
        if not (trust.required_authority(paths) or options.insecure_join):
            raise NotJoined(trust.TOKEN_REQUIRED)
    elif options.token_file.exists() or not mirror_exists(paths.membership):
        command += ["--token-file", str(options.token_file)]
    if options.await_token_file:
        command.append("--await-token-file")
    if not asyncio.run(_run(command)):
        raise NotJoined("joining the cluster failed. See the messages above")
    member = membership.load(paths.membership)
    log.info("joined the cluster %s as node %s", member.facts.cluster, member.node_name)
    _erase_unneeded_token(options, paths)
    return member


def _erase_unneeded_token(options: AgentOptions, paths: AgentPaths) -> None:
    if token_erasure.has_joined(paths, serial_number(SystemFiles(Path("/")))):
        token_erasure.erase_secret(options.token_file)


def _refuse_token_of_another_cluster(options: AgentOptions, paths: AgentPaths) -> None:
    token = _read_token(options)
    if token is None:
        return
    failure = trust.token_mismatch(token, paths)
    if failure and not _has_token_server_rotated(options, paths):
        raise NotJoined(str(failure))


def _has_token_server_rotated(options: AgentOptions, paths: AgentPaths) -> bool:
    """Return whether the token file is in the directory of a server that has replaced this node's CA."""
    return options.token_file is not None and trust.known_authority(paths) in trust.former_authorities(
        ServerPaths(options.token_file.parent)
    )


def _has_local_server_rotated(paths: AgentPaths) -> bool:
    """Return whether this is the agent of a server's machine, and that server has replaced the node's CA."""
    server = paths.local_server
    is_own_agent = paths.root.absolute() == server.root.parent / "agent"
    return is_own_agent and trust.known_authority(paths) in trust.former_authorities(server)


def _is_on_server(options: AgentOptions, paths: AgentPaths) -> bool:
    """Return whether this agent joins the server that runs on the same machine."""
    return options.token_file is not None and options.token_file.absolute() == paths.local_server.node_token


def _read_token(options: AgentOptions) -> JoinToken | None:
    if options.token_file is None or not options.token_file.exists():
        return None
    try:
        return JoinToken.read(options.token_file)
    except InvalidToken as error:
        # A node that has joined does not need its token, so a damaged file must not stop it.
        log.warning("ignoring the join token: %s", error)
        return None


async def warn_of_ignored_options(options: AgentOptions, member: Membership) -> None:
    """Warn about each agent option that is ignored because the node joined with another value."""
    paths = AgentPaths(options.data_dir)
    if options.node_name != member.node_name:
        log.warning(
            "this node joined as %s and cannot be renamed. Ignoring the name %s, which comes from "
            "--node-name or the host name",
            member.node_name,
            options.node_name,
        )
    if options.server == member.server:
        return
    failure = await asyncio.to_thread(trust.server_mismatch, options.server, paths.api_authority)
    if failure is not None:
        log.warning("%s: %s", failure.reason, with_configured_url(failure.message, options.websocket_url))


async def stop_when_refused(refused: asyncio.Event, paths: AgentPaths, *, stop: Callable[[], object]) -> None:
    """Stop the agent when the server reports that another machine uses this node's private key.

    The key is also marked as copied on disk, so that the agent joins with a new key at its next start.

    Args:
        refused: The event that is set when the server rejects this node.
        paths: The paths of the agent's files.
        stop: Stops the agent.

    Raises:
        FatalError: The key cannot be marked. The agent must still stop, because it disturbs the other one.
    """
    await refused.wait()
    try:
        membership.mark_copied(paths)
    except OSError as error:
        raise FatalError(f"cannot record that another board uses this node's key: {error}") from error
    stop()


def leave_if_copied(options: AgentOptions, paths: AgentPaths) -> None:
    """Stop all pods and raise NotJoined if the node's private key was copied from another board.

    The pods must stop because they also run on the board that the key was copied from.
    """
    if membership.is_copied(paths, serial_number(SystemFiles(Path("/")))):
        from edgekube.agent.joining.node_cleanup import clear_node  # noqa: PLC0415 - rarely needed

        clear_node(paths, options.cgroup_root, root_dir=options.node.kubelet["root_dir"])
        raise NotJoined(
            "another board is using this node's key, so this SD card is a copy of that board's "
            "card. The pods on this machine were stopped. At its next start, the agent requests "
            "to join with a new key (see `edgekube node list`)"
        )


async def stop_when_replaced(options: AgentOptions, paths: AgentPaths, *, stop: Callable[[], object]) -> None:
    """Stop the agent on a server's machine when that server has found that another one has replaced it."""
    if _is_on_server(options, paths):
        while not paths.local_server.successor.exists():  # noqa: ASYNC110 - another process writes the file
            await asyncio.sleep(REPLACEMENT_CHECK_SECONDS)
        stop()


def leave_if_replaced(options: AgentOptions, paths: AgentPaths) -> None:
    """Stop all pods and raise ProblemError if this machine's server was replaced.

    The new server has started the same apps on other nodes.
    """
    if _is_on_server(options, paths) and paths.local_server.successor.exists():
        from edgekube.agent.joining.node_cleanup import clear_node  # noqa: PLC0415 - rarely needed

        clear_node(paths, options.cgroup_root, root_dir=options.node.kubelet["root_dir"])
        raise ProblemError(Problem(reason="ServerReplaced", message="the pods on this machine were stopped"))


class ServerSearch:
    """Reconnects a node whose server has a new address or new CAs, or whose certificates have expired.

    Pods keep running during the search. No join token is sent unless the node has lost its key, so a node
    that was removed from the cluster cannot rejoin this way.

    Args:
        options: The agent's options.
        member: The membership with which the agent started.
        transport: The MQTT transport to monitor and reconnect.
        found: A function that is called with the current membership when the server is found.
    """

    def __init__(
        self,
        options: AgentOptions,
        member: Membership,
        *,
        transport: MqttTransport,
        found: Callable[[Membership], None],
    ) -> None:
        self._options = options
        self._paths = AgentPaths(options.data_dir)
        self._transport = transport
        self._found = found
        self._member = member
        self._enrolling = asyncio.Lock()
        self._connected = asyncio.Event()
        self._disconnected = asyncio.Event()
        self._unverified_host = ""
        self._has_unverified_broker = asyncio.Event()
        self._subnets = frozenset[str]()
        self._has_joined_subnet = asyncio.Event()
        transport.on_connection_change(self._connection_changed)
        transport.on_unverified_broker(self._broker_unverified)

    async def run(self) -> None:
        """Search for the server whenever the node is disconnected. Run until canceled."""
        while True:
            await run_until_event(self._connected, race(self._search(), self._switch_authorities()))
            if self._paths.join_status.exists():
                from edgekube.config.joining import status as join_status  # noqa: PLC0415 - rarely needed

                await asyncio.to_thread(join_status.clear, self._paths, Path("/") if _is_service() else None)
            if self._uses_new_server():
                await self.refresh(self._options.server)
            await self._disconnected.wait()

    def set_subnets(self, subnets: Collection[str]) -> None:
        """Search sooner if the node has joined a subnet, because the server may have a new lease too."""
        if not self._subnets.issuperset(subnets):
            self._has_joined_subnet.set()
        self._subnets = frozenset(subnets)

    def _uses_new_server(self) -> bool:
        """Return whether a changed `--server` has led to a server whose settings the node has not saved."""
        configured = urlsplit(self._options.server).hostname
        is_changed = configured != urlsplit(self._member.server).hostname
        return (
            bool(self._member.facts.server_id) and is_changed and self._transport.connected_host == configured
        )

    def _connection_changed(self, state: ConnectionState) -> None:
        if state is ConnectionState.CONNECTED:
            self._has_unverified_broker.clear()
            self._disconnected.clear()
            self._connected.set()
        else:
            self._connected.clear()
            self._disconnected.set()

    def _broker_unverified(self, host: str) -> None:
        self._unverified_host = host
        self._has_unverified_broker.set()

    async def _switch_authorities(self) -> None:
        """Request new CAs and certificates whenever a broker cannot be verified, as after a CA rotation.

        Only the server of that broker is contacted, because a search that waits for dead servers could last
        until the node is marked NotReady.
        """
        backoff = Backoff[str](first=FIRST_SWITCH_SECONDS, limit=MAX_SEARCH_SECONDS)
        while True:
            await self._has_unverified_broker.wait()
            await asyncio.sleep(backoff.next("switch"))
            port = urlsplit(last_server(self._options.server, self._member.server)).port or API_PORT
            url = f"https://{url_host(self._unverified_host)}:{port}"
            await self.refresh(self._options.server if _is_on_server(self._options, self._paths) else url)
            self._has_unverified_broker.clear()

    async def _search(self) -> None:
        pause = FIRST_SEARCH_SECONDS
        while True:
            # Add jitter, because all nodes lose their server at the same time.
            jitter = random.uniform(1, 1.5)  # noqa: S311
            # The shortest pause always applies, so that an unstable connection cannot cause more searches.
            await asyncio.sleep(FIRST_SEARCH_SECONDS * jitter)
            if await wait_for_event(self._has_joined_subnet, (pause - FIRST_SEARCH_SECONDS) * jitter):
                self._has_joined_subnet.clear()
                pause = FIRST_SEARCH_SECONDS
            pause = min(2 * pause, MAX_SEARCH_SECONDS)
            await self.refresh()

    async def refresh(self, server: str = "") -> None:
        """Send a join request, save the settings and certificates in the response, and reconnect.

        If the request needs approval, this waits for it. Failures are logged.

        Args:
            server: The URL of the only server to contact, or "" to try all that the node knows or finds.
        """
        async with self._enrolling:
            try:
                if await self._enroll(server):
                    self._member = membership.load(self._paths.membership)
                    self._found(self._member)
                    self._transport.reconnect()
                    await asyncio.to_thread(_erase_unneeded_token, self._options, self._paths)
            except (NotJoined, OSError) as error:
                log.warning("cannot search for the server: %s", error)

    def _prepare_command(self, server: str) -> list[str]:
        """Return the command line of the subprocess. Raise NotJoined if the membership was deleted."""
        if not mirror_exists(self._paths.membership):
            raise NotJoined(f"{self._paths.membership} was deleted. Restart the agent to join again")
        # The running agent still knows its membership, even if both files were damaged since it started.
        with contextlib.suppress(NotJoined):
            self._member = membership.load(self._paths.membership)
        membership.save(self._paths.membership, self._member)
        servers = [server] if server else _known_servers(self._options, self._member)
        command = _command(
            self._paths, self._member.node_name, servers=servers, websocket_url=self._options.websocket_url
        )
        try:
            read_checked_mirror(self._paths.key)
        except (FileNotFoundError, DamagedFile):
            # A server may accept the request of a new key only with a token.
            token = _read_token(self._options)
            if token is not None and token.authority == self._member.authority:
                command += ["--token-file", str(self._options.token_file)]
        if _has_local_server_rotated(self._paths):
            # A copy of the server's disk also contains this node's key.
            command.append("--replace-key")
        return command

    async def _enroll(self, server: str) -> bool:
        return await _run(await asyncio.to_thread(self._prepare_command, server))


async def _run(command: list[str]) -> bool:
    """Return whether the subprocess succeeds. It has no deadline, because an approval can take days."""
    process = await asyncio.create_subprocess_exec(*command, preexec_fn=die_with_parent(os.getpid()))
    try:
        return await unless_hung(process.pid, process.wait(), name="the enrollment") == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _known_servers(options: AgentOptions, member: Membership) -> list[str]:
    """Return the server URLs that a node tries when it has lost its connection.

    The list ends with AUTO, which stands for discovery on the LAN, unless the node's server is on a loopback
    address.
    """
    last = last_server(options.server, member.server)
    is_local = is_loopback(urlsplit(last or member.facts.brokers[0]).hostname or "")
    return [url for url in (options.server, last, "" if is_local else AUTO) if url]


def _command(paths: AgentPaths, name: str, *, servers: list[str], websocket_url: str) -> list[str]:
    return [
        sys.executable,
        "-m",
        "edgekube.agent.joining.enroll",
        "--node-name",
        name,
        "--data-dir",
        str(paths.root),
        *(f"--server={server}" for server in servers),
        f"--websocket-url={websocket_url}",
        *(["--screen"] if _is_service() else []),
    ]


def _is_service() -> bool:
    """Return True if systemd started this process, so no user sees its output (systemd.exec(5))."""
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
