"""Configures, starts and supervises the Mosquitto MQTT broker (see mosquitto.conf(5)).

A client is identified by its certificate from the broker's own CA, regardless of the client ID that it sends.
The hub (the server component that communicates with agents) may use all topics below `ek/`. A node may use
only its own topics and read broadcasts. The certificates of deleted Nodes are revoked. Persistence is
disabled, so no Secret is ever written to the broker's disk.
"""

import asyncio
import hashlib
import json
import logging
import math
import os
import shutil
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.nftables import connection_limit
from edgekube.lib import pki
from edgekube.lib.aio import race
from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import FatalError
from edgekube.lib.filesystem.checked import DamagedFile, read_checked, with_checksum, write_mirrored
from edgekube.lib.net import ciphers, tcp_keepalive
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.problems import Problem
from edgekube.lib.process.children import Child, Program, running
from edgekube.lib.process.helper_users import (
    NODE_BROKER_USER,
    HelperUser,
    helper_environment,
    port_capabilities,
)
from edgekube.lib.process.liveness import probe_connection
from edgekube.lib.process.machine_memory import machine_memory_bytes
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.supervisor import Component, supervise

log = logging.getLogger(__name__)

HUB = "hub"
"""The common name of the hub's certificate."""
HUB_DOWN = "hub-down"
"""The common name for the hub's second connection, on which it sends nodes their desired state."""
_LIMIT_CHECK_SECONDS = 30.0
"""The time between checks that a firewall has not flushed the connection limit."""
CONNECTIONS_PER_MACHINE = 1024
"""The maximum number of broker connections from one IP address. Nodes behind one NAT router share it."""
LOG_FILE = "mosquitto.log"
MAX_LOG_BYTES = 1 << 20
LOG_CHECK_SECONDS = 60.0
START_TIMEOUT_SECONDS = 120.0
RELOAD_SECONDS = 3.0
"""The time that Mosquitto may take to reload its files. It ignores any SIGHUP during that time."""
METERED_QUIET_SECONDS = 46.0
"""A connection that is idle for this long is treated as metered and gets no TCP keep-alive probes, which
would cost 1.5 MB per day. Other nodes use an MQTT keep-alive of at most 30 seconds. The idle time is the only
indication, because Mosquitto does not expose which client owns a socket.
"""
START_POLL_SECONDS = 0.05
"""The interval between checks whether the starting broker accepts connections."""
ADDRESS_POLL_SECONDS = 2.0
"""The interval between checks whether the machine has received a missing listen address."""


class BrokerFailed(FatalError):
    """Mosquitto is not installed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerOptions:
    """The settings of Mosquitto."""

    directory: Path
    """Mosquitto's working directory, with its configuration, its log and copies of its TLS files."""
    cluster: str
    port: int
    authority: Path
    certificate: Path
    key: Path
    bind: tuple[str, ...] = ()
    """The addresses to listen on, which must include 127.0.0.1. An empty tuple means all addresses."""
    program: str = "mosquitto"
    user: HelperUser = NODE_BROKER_USER
    silence_seconds: int = 12
    """The time after which the connection of an unresponsive node is closed.

    The node becomes NotReady one second later.
    """
    memory_bytes: int = 0
    """The memory limit for messages and subscriptions together. 0 means a quarter of the machine's memory."""
    prefers_chacha: bool = field(default_factory=ciphers.lacks_aes)


def openssl_configuration(options: BrokerOptions) -> str:
    """Return the TLS settings for which Mosquitto has no setting of its own. See SSL_CONF_cmd(3).

    They disable session tickets. OpenSSL does not verify the certificate of a resumed session, so an expired
    certificate would keep working. They also select the cipher as `lib.net.ciphers` describes.
    """
    lines = ["openssl_conf = init", "[init]", "ssl_conf = ssl", "[ssl]", "system_default = defaults"]
    lines += ["[defaults]", "NumTickets = 0", "Options = ServerPreference,PrioritizeChaCha"]
    if options.prefers_chacha:
        lines.append(f"Ciphersuites = {ciphers.CHACHA_FIRST_TLS13}")
    return "\n".join(lines) + "\n"


def render(options: BrokerOptions, *, settings: Mapping[str, object], listener: Mapping[str, object]) -> str:
    """Return the contents of a mosquitto.conf. Paths are relative to the broker's directory.

    Args:
        options: The broker's options, which provide the settings that all brokers share.
        settings: Further global settings. A tuple repeats its setting for each item.
        listener: Further settings that Mosquitto applies to only one listener. They are repeated for each.
    """
    common = {
        "per_listener_settings": "false",
        "allow_anonymous": "false",
        "acl_file": "acl",
        "set_tcp_nodelay": "true",
        "sys_interval": "0",
        "log_dest": "stderr",
        # Otherwise, Mosquitto 2.0.11 leaves the error of a failed TLS handshake in OpenSSL's queue, and later
        # disconnects another client for it. These messages are notices, which no broker logs.
        "connection_messages": "true",
        # This keeps Mosquitto from switching users by itself. It already starts as its own user.
        "user": "root",
    }
    if options.prefers_chacha:
        listener = {"ciphers": ciphers.CHACHA_FIRST_TLS12, **listener}
    entries = [*common.items(), *settings.items()]
    for address in options.bind or ("",):
        entries.append(("listener", f"{options.port} {address}".strip()))
        entries += {"certfile": "broker.crt", "keyfile": "broker.key", **listener}.items()
    return "".join(
        f"{name} {value}\n"
        for name, values in entries
        for value in (values if isinstance(values, tuple) else (values,))
    )


def configuration(options: BrokerOptions) -> str:
    """Return the contents of mosquitto.conf for the nodes' broker."""
    listener = {
        "cafile": "ca.crt",
        # TLS 1.2 could resume a session without a ticket. See `openssl_configuration`.
        "tls_version": "tlsv1.3",
        "require_certificate": "true",
        "use_identity_as_username": "true",
        # Otherwise, a client could take over another client's session by using its ID.
        "use_username_as_clientid": "true",
        "crlfile": "revoked.crl",
    }
    settings = {
        "persistence": "false",
        # Flow control limits each stream to 256 KiB, and a resync replaces any messages that are dropped.
        "max_queued_messages": "10000",
        "max_queued_bytes": str(64 << 20),
        "max_inflight_messages": "100",
        "message_size_limit": str(4 << 20),
        # The limit above covers only the payload, and properties could add 256 MiB. This limit must stay
        # below `transport.mqtt_client.MAX_PACKET_BYTES`.
        "max_packet_size": str(8 << 20),
        # edgekube uses no retained messages, and a node could fill the broker's memory with them.
        "retain_available": "false",
        # No ACL limits subscriptions, and a 200-byte subscription can use 140 kB. Above this limit, Mosquitto
        # disconnects a client or exits.
        "memory_limit": min(options.memory_bytes or machine_memory_bytes() // 4, 1 << 30),
        "max_keepalive": "300",
        "log_type": ("error", "warning"),
    }
    return render(options, settings=settings, listener=listener)


def _can_listen_on(address: str) -> bool:
    try:
        with socket.socket(socket_family(address)) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def gateway_user(address: str) -> str:
    """Return the certificate common name that a server uses for log and exec streams over MQTT.

    This name is used in clusters with several servers.
    """
    return f"streams-{address}"


def access(cluster: str, boards: Mapping[str, str], *, servers: Sequence[str] = ()) -> str:
    """Return the contents of Mosquitto's ACL file, whose user names are certificate common names.

    Args:
        cluster: The name of the cluster.
        boards: A map from the common name of each node's certificate to the node's name.
        servers: The addresses of the servers that may connect to relay log and exec streams.
    """
    gateways = "".join(f"\nuser {gateway_user(address)}\ntopic readwrite ek/#\n" for address in servers)
    return f"user {HUB}\ntopic readwrite ek/#\n\nuser {HUB_DOWN}\ntopic write ek/#\n{gateways}" + "".join(
        f"\nuser {identity}\ntopic readwrite ek/{cluster}/n/{name}/#\ntopic read ek/{cluster}/all/#\n"
        for identity, name in sorted(boards.items())
    )


async def limit_connections(port: int, limit: int = CONNECTIONS_PER_MACHINE) -> None:
    """Limit the number of MQTT broker connections per IP address, until canceled.

    This keeps one machine from exhausting the broker's memory with idle connections.
    """
    try:
        await asyncio.to_thread(connection_limit.program, port, limit)
    except (NetlinkError, OSError) as error:
        log.warning("cannot limit the number of connections to the MQTT broker: %s", error)
        return
    try:
        while True:
            await asyncio.sleep(_LIMIT_CHECK_SECONDS)
            await asyncio.to_thread(connection_limit.ensure, port, limit)
    finally:
        connection_limit.clear(port)


async def limit_log(path: Path) -> None:
    """Truncate Mosquitto's log whenever it becomes too large, until canceled.

    Any host can make the log grow, because each failed TLS handshake adds a line.
    """
    while True:
        with suppress(OSError):
            if (await asyncio.to_thread(path.stat)).st_size > MAX_LOG_BYTES:
                await asyncio.to_thread(os.truncate, path, 0)
        await asyncio.sleep(LOG_CHECK_SECONDS)


class Broker:
    """Runs Mosquitto and restarts it when it exits or hangs.

    The event `up` is set while Mosquitto accepts connections.
    """

    name = "broker"

    def __init__(self, options: BrokerOptions, problem: Problem | None = None) -> None:
        self._options = options
        self._supervisor = ProgramSupervisor(f"mosquitto ({self.name})", problem=problem)
        self._configured_addresses: tuple[str, ...] | None = None
        self._restart_requested = asyncio.Event()
        self.up = asyncio.Event()
        self.pid = 0
        """The process ID of Mosquitto, or 0 while it is not running."""
        self._file = options.directory / "boards.json"
        """The file that stores the common names of the authorized and the revoked node certificates."""
        self._boards, self._removed = self._load()
        self._servers: Sequence[str] = ()
        self._writing = threading.Lock()
        self._switches = b""
        self._reloaded_at = -math.inf
        self._reload_may_be_lost = asyncio.Event()

    @property
    def options(self) -> BrokerOptions:
        """The settings with which Mosquitto is configured."""
        return self._options

    @property
    def boards(self) -> Mapping[str, str]:
        """The nodes that were last allowed to connect, even before a restart. See `set_boards`."""
        return self._boards

    def set_boards(self, boards: Mapping[str, str], *authorities: pki.KeyPair) -> Mapping[str, str]:
        """Allow only the nodes in `boards` to connect, and reload Mosquitto.

        The certificates of previously allowed nodes that are not in `boards` are revoked.

        Args:
            boards: A map from certificate common name to node name. The common name is the certificate's
                serial number in hexadecimal.
            *authorities: The CAs that issue the certificates. Mosquitto needs a revocation list from each.

        Returns:
            The entries that this call has revoked, in the same form as `boards`.
        """
        removed = self.write_boards(boards, *authorities)
        self.reload()
        return removed

    def write_boards(self, boards: Mapping[str, str], *authorities: pki.KeyPair) -> Mapping[str, str]:
        """Write Mosquitto's ACL and certificate revocation list, so that only `boards` may connect.

        Unlike `set_boards`, this does not reload Mosquitto. The method blocks on disk writes, and may be
        called in a thread.
        """
        with self._writing:
            removed = {identity: name for identity, name in self._boards.items() if identity not in boards}
            revoked = sorted((self._removed | removed.keys()) - boards.keys())
            numbers = [int(identity, 16) for identity in revoked]
            self._share("acl", access(self._options.cluster, boards, servers=self._servers).encode())
            self._share("revoked.crl", with_checksum(self._revocation_lists(authorities, numbers)))
            # The state is updated last, on disk and in memory, so that the next call repeats a write that
            # failed.
            write_mirrored(self._file, json.dumps([dict(boards), revoked]).encode())
            self._boards = dict(boards)
            self._removed = set(revoked)
        return removed

    def _revocation_lists(self, authorities: Sequence[pki.KeyPair], numbers: Sequence[int]) -> bytes:
        """Return the stored lists if they are current. A new signature always differs, and needs a write."""
        inputs = repr(([each.certificate for each in authorities], numbers)).encode()
        header = f"# inputs:{hashlib.sha256(inputs).hexdigest()}\n".encode()
        with suppress(OSError, DamagedFile):
            if (stored := read_checked(self._options.directory / "revoked.crl")).startswith(header):
                return stored
        return header + b"".join(pki.revocation_list(each, numbers) for each in authorities)

    def set_servers(self, addresses: Sequence[str]) -> None:
        """Allow the servers at these addresses to relay log and exec streams, and reload Mosquitto."""
        with self._writing:
            self._servers = addresses
            self._share("acl", access(self._options.cluster, self._boards, servers=addresses).encode())
        self.reload()

    def _load(self) -> tuple[dict[str, str], set[str]]:
        try:
            boards, removed = json.loads(self._file.read_bytes())
        except (FileNotFoundError, ValueError):
            return {}, set()
        return boards, set(removed)

    def write(self, options: BrokerOptions) -> None:
        """Write mosquitto.conf. `options` has only the listen addresses that the machine has now."""
        self._share("mosquitto.conf", configuration(options).encode())

    def _share(self, name: str, data: bytes) -> None:
        """Write a file that Mosquitto can read."""
        self._options.user.share(self._options.directory, {name: data})

    def _copy_tls_files(self) -> None:
        """Update Mosquitto's copies of its TLS files. If that fails, it continues with the old copies."""
        options = self._options
        files = {"ca.crt": options.authority, "broker.key": options.key, "broker.crt": options.certificate}
        try:
            options.user.share(options.directory, {name: file.read_bytes() for name, file in files.items()})
        except OSError as error:
            log.warning("cannot update the certificates of the MQTT broker: %s", error)

    def reload(self) -> None:
        """Make Mosquitto reload its configuration and certificates without closing connections."""
        if self.pid:
            self._copy_tls_files()
            if time.monotonic() - self._reloaded_at < RELOAD_SECONDS:
                self._reload_may_be_lost.set()
            self._signal_reload()

    def _signal_reload(self) -> None:
        self._reloaded_at = time.monotonic()
        with suppress(ProcessLookupError):  # The next process reads the files when it starts.
            os.kill(self.pid, signal.SIGHUP)

    async def _repeat_reloads(self) -> None:
        """Signal Mosquitto once more after several reloads in quick succession.

        Mosquitto may have ignored the last reload signal.
        """
        while True:
            await self._reload_may_be_lost.wait()
            self._reload_may_be_lost.clear()
            await asyncio.sleep(RELOAD_SECONDS)
            if not self._reload_may_be_lost.is_set():
                self._signal_reload()

    def restart(self) -> None:
        """Kill Mosquitto, which closes all connections. `run` then starts a new process."""
        if self.pid:
            self._restart_requested.set()
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    async def run(self) -> None:
        """Run Mosquitto until canceled, and restart it with backoff when it exits.

        First call `set_boards`, which writes the list of nodes that may connect.
        """
        await self._supervisor.run(self._run_once)

    async def _run_once(self) -> None:
        options = self._options
        if shutil.which(options.program) is None:
            raise BrokerFailed(f"{options.program} is not installed. Run: {install_command('mosquitto')}")
        # Mosquitto exits if it cannot bind an address, and DHCP may assign one only later.
        missing = [each for each in options.bind if not _can_listen_on(each)]
        present = tuple(each for each in options.bind if each not in missing)
        if present != self._configured_addresses:  # An ordinary restart must work while the disk is full.
            self._share("openssl.cnf", openssl_configuration(options).encode())
            self.write(replace(options, bind=present or options.bind))
            self._configured_addresses = present
        self._copy_tls_files()
        self._restart_requested.clear()
        program = Program(
            (options.program, "-c", "mosquitto.conf"),
            user=options.user,
            capabilities=port_capabilities(options.port),
            cwd=options.directory,
            env=helper_environment(OPENSSL_CONF="openssl.cnf"),
            output=options.directory / LOG_FILE,
            has_own_session=True,
        )
        loops = [
            Component("log", partial(limit_log, options.directory / LOG_FILE)),
            Component("reloads", self._repeat_reloads),
            Component("connections", self._review_connections, after=self.up.wait),
        ]
        if missing:
            loops.append(Component("addresses", partial(self._restart_for, missing)))
        async with running(program) as child:
            self.pid = child.pid
            try:
                await race(self._restart_requested.wait(), self._watch(child), supervise(*loops))
            finally:
                self.up.clear()
                self.pid = 0

    async def _restart_for(self, missing: Sequence[str]) -> None:
        """Restart Mosquitto when the machine receives one of the missing listen addresses."""
        while True:
            await asyncio.sleep(ADDRESS_POLL_SECONDS)
            if found := [each for each in missing if _can_listen_on(each)]:
                log.info("restarting the MQTT broker, so that it listens on %s", ", ".join(found))
                self.restart()

    async def _watch(self, child: Child) -> None:
        """Set the `up` event when Mosquitto accepts connections, and raise ProgramFailed when it exits."""
        await child.wait_until_ready(self._wait_for_port(), seconds=START_TIMEOUT_SECONDS)
        self._enable_keepalive()
        self._supervisor.mark_ready()
        self.up.set()
        await child.raise_on_exit(self._probe)

    async def _probe(self) -> None:
        """Connect to Mosquitto only if its event loop stands still, because it logs each empty connection."""
        previous = self._switches
        with suppress(OSError):
            # The file ends with the number of context switches. Even an idle Mosquitto wakes up regularly.
            self._switches = Path(f"/proc/{self.pid}/status").read_bytes().partition(b"ctxt")[2]  # noqa: ASYNC240 - in memory
        if self._switches == previous:
            await probe_connection(asyncio.open_connection("127.0.0.1", self._options.port))

    async def _wait_for_port(self) -> None:
        while True:
            with suppress(OSError):
                _, writer = await asyncio.open_connection("127.0.0.1", self._options.port)
                writer.close()
                return
            await asyncio.sleep(START_POLL_SECONDS)

    async def _review_connections(self) -> None:
        options = self._options
        wait = float(tcp_keepalive.PROBING_SECONDS)
        while True:
            await asyncio.sleep(wait)
            with suppress(OSError):  # `_enable_keepalive` has already logged the error.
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
                "cannot enable TCP keep-alive on the MQTT broker, so detecting an offline node "
                "takes a minute: %s",
                error,
            )
