"""
The supervised mosquitto: configuration, start, restart, end (mosquitto.conf(5)).

Certificates of the broker's own CA name who speaks, whatever client id is said: the hub may use everything
below `ek/`, a board that a Node belongs to only that Node's topics. Boards of Nodes that were deleted are refused.
Nothing is persisted: no secret reaches the broker's disk.
"""

import asyncio
import json
import logging
import math
import os
import signal
import threading
import time
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib import pki
from edgekube.lib.backoff import MAX_RESTART_SECONDS, Backoff
from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic, write_changed
from edgekube.lib.net import tcp_keepalive
from edgekube.lib.process.children import die_with_parent, end_process
from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.nftables import connection_limit

log = logging.getLogger(__name__)

HUB = "hub"
"""Common name of the hub's certificate."""
HUB_DOWN = "hub-down"
"""That of its second connection, by which it sends nodes their desired state."""
CONNECTIONS_PER_MACHINE = 1024
"""To the broker; boards behind one router count as one machine."""
CALM = 30.0
"""Seconds the broker must live for the back-off to start afresh."""
MAX_LOG_BYTES = 1 << 20
LOG_CHECK_SECONDS = 60.0
START_TIMEOUT = 15.0
RELOAD_SECONDS = 3.0
"""For which mosquitto may be reading its files; it forgets a SIGHUP that comes meanwhile."""
METERED_QUIET_SECONDS = 46.0
"""
A connection that sends nothing for so long is a metered board's, and is spared TCP's probes (1.5 MB a day).

Other boards ask for an MQTT keep-alive of 30 s at most; mosquitto does not tell whose a socket is.
"""
PROBE = 0.05
"""Seconds between two looks whether it accepts."""


class BrokerFailed(EdgekubeError):
    """Mosquitto cannot run; the message names its log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerOptions:
    """Settings of mosquitto. `bind` is an address, "" for all."""

    directory: Path
    """Holds mosquitto.conf, acl and mosquitto.log."""
    cluster: str
    port: int
    authority: Path
    certificate: Path
    key: Path
    bind: str = ""
    program: str = "mosquitto"
    silence_seconds: int = 12
    """A board whose machine does not answer for so long loses its connection; its node is NotReady a second later."""
    memory_bytes: int = 0
    """Of messages and subscriptions together; 0: a quarter of the machine's memory."""


def configuration(options: BrokerOptions) -> str:
    """Return mosquitto.conf."""
    settings = {
        "per_listener_settings": "false",
        "listener": f"{options.port} {options.bind}".strip(),
        "cafile": options.authority,
        "certfile": options.certificate,
        "keyfile": options.key,
        "tls_version": "tlsv1.2",  # The least; 1.3 is used by whoever can.
        "require_certificate": "true",
        "use_identity_as_username": "true",
        # Else a client could take the session of another by its id.
        "use_username_as_clientid": "true",
        "allow_anonymous": "false",
        "acl_file": options.directory / "acl",
        "crlfile": options.directory / "revoked.crl",
        "persistence": "false",
        # Flow control bounds streams to 256 KiB each, and the session layer resyncs what is dropped.
        "max_queued_messages": "10000",
        "max_queued_bytes": str(64 << 20),
        "max_inflight_messages": "100",
        "message_size_limit": str(4 << 20),
        # The limit above is of the payload alone; properties may have 256 MiB. Below `mqtt.MAX_PACKET_BYTES`.
        "max_packet_size": str(8 << 20),
        # They stay in the broker's memory, as many as a board likes; nothing here sends any.
        "retain_available": "false",
        # No ACL limits subscriptions, and one of 200 bytes can cost 140 kB. Beyond this a client is dropped, or mosquitto exits.
        "memory_limit": min(options.memory_bytes or _machine_memory() // 4, 1 << 30),
        "max_keepalive": "300",
        "set_tcp_nodelay": "true",
        "sys_interval": "0",
        "log_dest": f"file {options.directory / 'mosquitto.log'}",
        "log_type": ("error", "warning", "notice"),
        "connection_messages": "false",
    }
    if os.geteuid() == 0:
        # It would become `mosquitto`, who cannot read our key.
        settings["user"] = "root"
    lines = [
        f"{name} {value}"
        for name, values in settings.items()
        for value in (values if isinstance(values, tuple) else (values,))
    ]
    return "\n".join(lines) + "\n"


def _machine_memory() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def gateway_user(address: str) -> str:
    """Return the common name of the stream gateway of the server at `address`, where there are several."""
    return f"streams-{address}"


def access(cluster: str, boards: Mapping[str, str], *, servers: Sequence[str] = ()) -> str:
    """Return the ACL file: users are common names of certificates, `boards` names of Nodes by those."""
    gateways = "".join(f"\nuser {gateway_user(address)}\ntopic readwrite ek/#\n" for address in servers)
    return f"user {HUB}\ntopic readwrite ek/#\n\nuser {HUB_DOWN}\ntopic write ek/#\n{gateways}" + "".join(
        f"\nuser {identity}\ntopic readwrite ek/{cluster}/n/{name}/#\ntopic read ek/{cluster}/all/#\n"
        for identity, name in sorted(boards.items())
    )


async def limit_connections(port: int, limit: int = CONNECTIONS_PER_MACHINE) -> None:
    """Have no machine take the broker's memory by idle connections; until cancelled."""
    try:
        await asyncio.to_thread(connection_limit.program, port, limit)
    except (NetlinkError, OSError) as error:
        log.warning("connections to the broker are not limited: %s", error)
        return
    try:
        await asyncio.Event().wait()
    finally:
        connection_limit.clear(port)


async def limit_log(path: Path) -> None:
    """Empty mosquitto's log whenever it is large, until cancelled: anybody's failed handshake is a line in it."""
    while True:
        with suppress(OSError):
            if (await asyncio.to_thread(path.stat)).st_size > MAX_LOG_BYTES:
                await asyncio.to_thread(os.truncate, path, 0)
        await asyncio.sleep(LOG_CHECK_SECONDS)


class Broker:
    """Runs mosquitto, and restarts it when it exits; `up` is set while it accepts connections."""

    name = "broker"

    def __init__(self, options: BrokerOptions) -> None:
        self._options = options
        self._backoff = Backoff[str](first=0.1, limit=MAX_RESTART_SECONDS)
        self.up = asyncio.Event()
        self.pid = 0
        """Of the running mosquitto; 0 while there is none."""
        self._file = options.directory / "boards.json"
        """Boards that are let in and those that were, by the names in their certificates."""
        self._boards, self._removed = self._load()
        self._servers: Sequence[str] = ()
        self._writing = threading.Lock()
        self._reloaded_at = -math.inf
        self._reload_in_doubt = asyncio.Event()

    @property
    def options(self) -> BrokerOptions:
        """What mosquitto is told."""
        return self._options

    def set_boards(self, boards: Mapping[str, str], authority: pki.KeyPair) -> Mapping[str, str]:
        """
        Let in the boards of these Nodes, by the names in their certificates; return those that were let in before.

        `authority` is the CA of their certificates, whose serial numbers are the names (hex).
        """
        removed = self.write_boards(boards, authority)
        self.reload()
        return removed

    def write_boards(self, boards: Mapping[str, str], authority: pki.KeyPair) -> Mapping[str, str]:
        """Do as `set_boards`, but for the `reload`; it waits for the disk, and may be called in a thread."""
        with self._writing:
            removed = {identity: name for identity, name in self._boards.items() if identity not in boards}
            folder = self._options.directory
            if boards == self._boards and (folder / "revoked.crl").exists():
                return removed
            revoked = sorted((self._removed | removed.keys()) - boards.keys())
            numbers = [int(identity, 16) for identity in revoked]
            write_atomic(
                folder / "acl", access(self._options.cluster, boards, servers=self._servers).encode()
            )
            write_atomic(folder / "revoked.crl", pki.revocation_list(authority, numbers))
            # Last, here as on the disk: who could not write all of it has to try again.
            write_atomic(self._file, json.dumps([dict(boards), revoked]).encode())
            self._boards = dict(boards)
            self._removed = set(revoked)
        return removed

    def set_servers(self, addresses: Sequence[str]) -> None:
        """Let in the stream gateways of these servers."""
        with self._writing:
            self._servers = addresses
            write_changed(
                self._options.directory / "acl",
                access(self._options.cluster, self._boards, servers=addresses).encode(),
            )
        self.reload()

    def _load(self) -> tuple[dict[str, str], set[str]]:
        try:
            boards, removed = json.loads(self._file.read_bytes())
        except (FileNotFoundError, ValueError):
            return {}, set()
        return boards, set(removed)

    def write(self) -> Path:
        """Write the configuration and return its path."""
        path = self._options.directory / "mosquitto.conf"
        write_atomic(path, configuration(self._options).encode())
        return path

    def reload(self) -> None:
        """Make mosquitto read its files again, certificates among them; connections stay."""
        if self.pid:
            if time.monotonic() - self._reloaded_at < RELOAD_SECONDS:
                self._reload_in_doubt.set()
            self._signal_reload()

    def _signal_reload(self) -> None:
        self._reloaded_at = time.monotonic()
        with suppress(ProcessLookupError):  # The next one reads the files anyway.
            os.kill(self.pid, signal.SIGHUP)

    async def _repeat_reloads(self) -> None:
        """Repeat the last of several reloads in a row."""
        while True:
            await self._reload_in_doubt.wait()
            self._reload_in_doubt.clear()
            await asyncio.sleep(RELOAD_SECONDS)
            if not self._reload_in_doubt.is_set():
                self._signal_reload()

    def restart(self) -> None:
        """End mosquitto with all its sessions; `run` starts another."""
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    async def run(self) -> None:
        """Run mosquitto, again with back-off when it dies; until cancelled. `set_boards` comes first."""
        loop = asyncio.get_running_loop()
        path = self.write()
        while True:
            started = loop.time()
            await self._live(path)
            if loop.time() - started >= CALM:
                self._backoff.forget("start")
            await asyncio.sleep(self._backoff.next("start"))

    async def _live(self, path: Path) -> None:
        process = await self._spawn(path)
        self.pid = process.pid
        try:
            async with asyncio.TaskGroup() as group:
                watcher = group.create_task(self._watch(), name="broker-accepts")
                limiter = group.create_task(limit_log(path.with_name("mosquitto.log")), name="broker-log")
                repeater = group.create_task(self._repeat_reloads(), name="broker-reloads")
                code = await process.wait()
                repeater.cancel()
                limiter.cancel()
                watcher.cancel()
            log.error(
                "mosquitto exited with code %d; see %s", code, self._options.directory / "mosquitto.log"
            )
        finally:
            self.up.clear()
            self.pid = 0
            await end_process(process)

    async def _spawn(self, path: Path) -> Process:
        try:
            return await asyncio.create_subprocess_exec(
                self._options.program,
                "-c",
                str(path),
                stdin=DEVNULL,
                stdout=DEVNULL,
                stderr=None,
                preexec_fn=die_with_parent(os.getpid()),
                start_new_session=True,
            )
        except FileNotFoundError as error:
            message = f"{self._options.program} is not installed. Run: {install_command('mosquitto')}"
            raise BrokerFailed(message) from error

    async def _watch(self) -> None:
        """Set `up` as soon as a connection is accepted, then look after the connections."""
        host = self._options.bind or "127.0.0.1"
        deadline = asyncio.get_running_loop().time() + START_TIMEOUT
        while True:
            try:
                _, writer = await asyncio.open_connection(host, self._options.port)
            except OSError:
                if asyncio.get_running_loop().time() > deadline:
                    log.warning("mosquitto does not accept on %s:%d", host, self._options.port)
                    deadline += START_TIMEOUT
                await asyncio.sleep(PROBE)
                continue
            writer.close()
            self._enable_keepalive()
            self.up.set()
            await self._review_connections()

    async def _review_connections(self) -> None:
        options = self._options
        wait = float(tcp_keepalive.PROBING_SECONDS)
        while True:
            await asyncio.sleep(wait)
            with suppress(OSError):  # Told by `_enable_keepalive`.
                wait = await asyncio.to_thread(
                    tcp_keepalive.review_in_child,
                    self.pid,
                    options.port,
                    silence_seconds=options.silence_seconds,
                    quiet_seconds=METERED_QUIET_SECONDS,
                )

    def _enable_keepalive(self) -> None:
        options = self._options
        try:
            tcp_keepalive.enable_in_child(self.pid, options.port, silence_seconds=options.silence_seconds)
        except OSError as error:
            log.warning(
                "no TCP keepalive at the broker, so silent boards are missed after a minute: %s", error
            )
