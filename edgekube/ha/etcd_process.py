"""The supervised etcd member: its command line (of 3.4 and 3.5 alike), start, restart and end."""

import asyncio
import logging
import os
import platform
import shutil
from asyncio.subprocess import DEVNULL, PIPE
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from edgekube.lib.architecture import goarch
from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.hosts import url_host
from edgekube.lib.process.children import die_with_parent, end_process
from edgekube.store.etcd.client import TIMEOUT_SECONDS, EtcdClient, TlsFiles

log = logging.getLogger(__name__)

KEPT_LINES = 3
CALM_SECONDS = 30.0
RESTART_SECONDS = 5.0
"""A member that soon exits again, as on a full disk, stays away for longer than a lease: its server must not lead."""
WAL_BYTES = 64_000_000
"""What etcd reserves for its log after each start; without it, it runs just long enough to renew a lease."""
REMOVED = (b"permanently removed from the cluster", b"data-dir used by this member must be removed")


class EtcdFailed(EdgekubeError):
    """etcd cannot run; `str()` says what to do."""


class MemberRemoved(EdgekubeError):
    """The other members have removed this one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdOptions:
    """Settings of one member: clients reach it at `port`, other members at the next one."""

    name: str
    address: str
    port: int
    directory: Path
    tls: TlsFiles
    initial_cluster: str = ""
    """`name=peer URL,…` of the cluster that it joins at its first start; "": it founds one."""
    flags: tuple[str, ...] = ()

    def client(self, *, timeout: float = TIMEOUT_SECONDS) -> EtcdClient:
        """Return a client of this member alone."""
        return EtcdClient([(self.address, self.port)], self.tls, timeout=timeout)


def peer_url(address: str, port: int) -> str:
    """Return where other members reach the member whose clients use `port`."""
    return f"https://{url_host(address)}:{port + 1}"


def find_program() -> str:
    """Return the path of etcd; raises EtcdFailed."""
    program = shutil.which("etcd")
    if program is None:
        raise EtcdFailed(f"etcd is not installed. Run: {install_command('etcd-server')}")
    return program


def command(options: EtcdOptions) -> list[str]:
    """Return etcd's command line; raises EtcdFailed."""
    clients = f"https://{url_host(options.address)}:{options.port}"
    peers = peer_url(options.address, options.port)
    tls = {
        "client-cert-auth": "true",
        "trusted-ca-file": options.tls.authority,
        "cert-file": options.tls.certificate,
        "key-file": options.tls.key,
    }
    settings = {
        "name": options.name,
        "data-dir": options.directory,
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": options.initial_cluster or f"{options.name}={peers}",
        "initial-cluster-state": "existing" if options.initial_cluster else "new",
        **tls,
        **{f"peer-{name}": value for name, value in tls.items()},
        # A member that returns from a partition must not force an election on the others.
        "pre-vote": "true",
        # Raft's log stays in memory until a snapshot: the default of 100,000 entries is too much for a board.
        "snapshot-count": 5000,
        "max-wals": 2,
        "max-snapshots": 2,
        "max-request-bytes": 4 << 20,
        "enable-grpc-gateway": "false",
        "logger": "zap",
        "log-level": "warn",
    }
    return [find_program(), *(f"--{name}={value}" for name, value in settings.items()), *options.flags]


async def run_once(options: EtcdOptions) -> NoReturn:
    """Run etcd until cancelled; raises MemberRemoved, or EtcdFailed with its last words, when it exits."""
    process = await asyncio.create_subprocess_exec(
        *command(options),
        stdin=DEVNULL,
        stdout=DEVNULL,
        stderr=PIPE,
        limit=8 << 20,
        env={} if platform.machine() == "x86_64" else {"ETCD_UNSUPPORTED_ARCH": goarch()},
        preexec_fn=die_with_parent(os.getpid()),
        start_new_session=True,
    )
    assert process.stderr is not None
    last: deque[str] = deque(maxlen=KEPT_LINES)
    try:
        async for line in process.stderr:
            # Not those that quote a stranger's TLS handshake, or a key.
            if b'"caller":"etcdserver/server.go' in line and any(words in line for words in REMOVED):
                raise MemberRemoved(options.name)
            # Many a second while another member is away: too much for a card.
            log.debug("%s", text := line[:500].decode(errors="replace").rstrip())
            if (not last or text.startswith(("{", "panic"))) and (
                '"level":"warn"' not in text or "etcdmain/" in text
            ):
                last.append(text)
        raise EtcdFailed("\n".join([f"etcd exited with code {await process.wait()}:", *last]))
    finally:
        await end_process(process)


async def supervise(options: EtcdOptions) -> None:
    """Run etcd, again when it exits, until cancelled; raises MemberRemoved."""
    now = asyncio.get_running_loop().time
    while True:
        started = now()
        try:
            await run_once(options)
        except EtcdFailed as error:
            log.error("%s", error)  # noqa: TRY400 - no fault of this program
        if now() - started < CALM_SECONDS or shutil.disk_usage(options.directory.parent).free < WAL_BYTES:
            await asyncio.sleep(RESTART_SECONDS)
