"""The agent's part in joining: it runs `enroll` at first, and whenever no broker takes it for a while."""

import asyncio
import contextlib
import logging
import os
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.board.facts import serial_number
from edgekube.board.system_files import SystemFiles
from edgekube.config import membership
from edgekube.config.membership import ClusterFacts, Membership, NotJoined
from edgekube.config.options import AUTO, AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.joining import trust
from edgekube.lib.aio import unless
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.process.children import die_with_parent
from edgekube.security.join_tokens import InvalidToken, JoinToken
from edgekube.transport.base import ConnectionState, Transport

log = logging.getLogger(__name__)

FIRST_SEARCH_SECONDS = 20.0
MAX_SEARCH_SECONDS = 200.0
"""Without a broker until the first search; doubled for each further one."""


def ensure_member(options: AgentOptions, paths: AgentPaths) -> Membership:
    """Return this node's membership. Without one, join first, which may wait days for an approval.

    Raises:
        NotJoined: The node cannot verify a server, its token is for another cluster than its membership,
            or joining failed.
    """
    try:
        member = membership.load(paths.membership)
    except NotJoined:
        servers = [options.server or AUTO]
    else:
        _refuse_token_of_another_cluster(options, paths)
        if not membership.is_copied(paths, serial_number(SystemFiles(Path("/")))):
            return member
        servers = _known_servers(options, member)
    command = _command(paths, options.node_name, servers)
    knows_cluster = paths.api_authority.exists()
    if options.token_file is None:
        if not (knows_cluster or options.insecure_join):
            raise NotJoined(trust.TOKEN_REQUIRED)
    elif options.token_file.exists() or not paths.membership.exists():
        command += ["--token-file", str(options.token_file)]
    if options.await_token_file:
        command.append("--await-token-file")
    if subprocess.run(command, check=False, preexec_fn=die_with_parent(os.getpid())).returncode:  # noqa: S603 - our own program
        raise NotJoined("joining failed; see above")
    member = membership.load(paths.membership)
    log.info("joined the cluster %s as node %s", member.facts.cluster, member.node_name)
    return member


def _refuse_token_of_another_cluster(options: AgentOptions, paths: AgentPaths) -> None:
    if options.token_file is None or not options.token_file.exists():
        return
    try:
        token = JoinToken.read(options.token_file)
    except InvalidToken as error:
        # A node that has joined does not need its token, so a damaged file must not stop it.
        log.warning("ignoring the join token: %s", error)
        return
    if failure := trust.token_mismatch(token, paths.api_authority, data_dir=paths.root):
        raise NotJoined(f"{failure.problem}. {failure.fix}")


async def warn_of_ignored_options(options: AgentOptions, member: Membership) -> None:
    """Log a warning for each option that has no effect because the node has already joined with another value."""
    paths = AgentPaths(options.data_dir)
    if options.node_name != member.node_name:
        log.warning(
            "this node keeps the name %s, with which it joined, and ignores the host name or --node-name %s",
            member.node_name,
            options.node_name,
        )
    if options.server == member.server:
        return
    failure = await asyncio.to_thread(
        trust.server_mismatch, options.server, paths.api_authority, data_dir=paths.root
    )
    if failure is not None:
        log.warning("%s", failure.describe())


async def stop_when_refused(
    refused: asyncio.Event, paths: AgentPaths, *, agent: "asyncio.Task[None]"
) -> None:
    """End the agent when the hub has found that its key is another board's, and remember that."""
    await refused.wait()
    membership.mark_copied(paths)
    agent.cancel()


def leave_if_copied(options: AgentOptions, paths: AgentPaths) -> None:
    """End the pods of an agent that was refused, since they run on the other board, too; raises NotJoined then."""
    if membership.is_copied(paths, serial_number(SystemFiles(Path("/")))):
        from edgekube.joining.node_cleanup import clear_node  # noqa: PLC0415 - rarely needed

        clear_node(paths, options.cgroup_root)
        raise NotJoined(
            "another board runs with this key: this card is a copy of its card. The pods here were stopped; "
            "at its next start the agent asks to join with a new key (edgekube board list)"
        )


class ServerSearch:
    """
    Gets a member back whose server has moved, or whose certificates have expired; pods run on meanwhile.

    `found` is called with the cluster's facts as they are now. No token is sent: a removed board stays out.
    """

    def __init__(
        self, options: AgentOptions, transport: Transport, *, found: Callable[[ClusterFacts], None]
    ) -> None:
        self._options = options
        self._paths = AgentPaths(options.data_dir)
        self._transport = transport
        self._found = found
        self._connected = asyncio.Event()
        self._disconnected = asyncio.Event()
        transport.on_connection_change(self._connection_changed)

    async def run(self) -> None:
        """Search whenever there is no connection, until cancelled."""
        while True:
            await unless(self._connected, self._search())
            if self._paths.join_status.exists():
                from edgekube.joining import status as join_status  # noqa: PLC0415 - rarely needed

                await asyncio.to_thread(join_status.clear, self._paths, Path("/") if _is_service() else None)
            await self._disconnected.wait()

    def _connection_changed(self, state: ConnectionState) -> None:
        if state is ConnectionState.CONNECTED:
            self._disconnected.clear()
            self._connected.set()
        else:
            self._connected.clear()
            self._disconnected.set()

    async def _search(self) -> None:
        pause = FIRST_SEARCH_SECONDS
        while True:
            # A whole fleet loses its server in the same second.
            await asyncio.sleep(pause * random.uniform(1, 1.5))  # noqa: S311
            pause = min(2 * pause, MAX_SEARCH_SECONDS)
            try:
                if await self._enroll(membership.load(self._paths.membership)):
                    self._found(membership.load(self._paths.membership).facts)
                    self._transport.reconnect()
            except (NotJoined, OSError) as error:
                log.warning("cannot look for the server: %s", error)

    async def _enroll(self, member: Membership) -> bool:
        command = _command(self._paths, member.node_name, _known_servers(self._options, member))
        process = await asyncio.create_subprocess_exec(*command, preexec_fn=die_with_parent(os.getpid()))
        try:
            return await process.wait() == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _known_servers(options: AgentOptions, member: Membership) -> list[str]:
    """Return where a member's server may be: where it was, and on the LAN unless that was this machine."""
    is_local = is_loopback(urlsplit(member.server or member.facts.brokers[0]).hostname or "")
    return [url for url in (options.server, member.server, "" if is_local else AUTO) if url]


def _command(paths: AgentPaths, name: str, servers: list[str]) -> list[str]:
    return [
        sys.executable,
        "-m",
        "edgekube.joining.node.enroll",
        "--node-name",
        name,
        "--data-dir",
        str(paths.root),
        *(f"--server={server}" for server in servers),
        *(["--screen"] if _is_service() else []),
    ]


def _is_service() -> bool:
    """Tell whether systemd started this very process, so that nobody sees its output (systemd.exec(5))."""
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
