"""Start and stop the server's local etcd process.

The command line works with both etcd 3.4 and 3.5. etcd runs as its own user, which owns only etcd's data
directory and can read only copies of its TLS files.
"""

import asyncio
import logging
import shutil
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

from edgekube.apiserver.store.etcd.client import TIMEOUT_SECONDS, EtcdClient, TlsFiles
from edgekube.apiserver.store.etcd.log_padding import SNAPSHOT_ENTRIES
from edgekube.lib.aio import race
from edgekube.lib.architecture import goarch
from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import EdgekubeError, FatalError
from edgekube.lib.filesystem.files import opened_folder, private_folder
from edgekube.lib.net.hosts import url_host
from edgekube.lib.process.children import Program, ProgramFailed, ProgramHung, running
from edgekube.lib.process.helper_users import ETCD_USER, helper_environment, port_capabilities
from edgekube.lib.process.liveness import probe_connection

log = logging.getLogger(__name__)

ERROR_LOG_LINES = 3
"""The number of etcd's last log lines to include in an error."""
CERTIFICATE_CHECK_SECONDS = 2.0
"""The interval at which renewed TLS files are copied for etcd, which reads them at each handshake."""
TLS_COPIES = TlsFiles(authority=Path("ca.crt"), certificate=Path("member.crt"), key=Path("member.key"))
"""The names of etcd's copies of its TLS files, relative to its working directory."""
REMOVAL_MARKERS = ("permanently removed from the cluster", "data-dir used by this member must be removed")


class EtcdFailed(EdgekubeError):
    """etcd cannot run. The message explains why."""


class EtcdExited(EtcdFailed):
    """etcd has exited.

    A negative `code` is the number of the signal that killed it. None means that etcd could not be started.
    """

    def __init__(self, code: int | None, last_lines: Iterable[str]) -> None:
        summary = "etcd could not be started:" if code is None else f"etcd exited with code {code}:"
        super().__init__("\n".join([summary, *last_lines]))
        self.code = code


class EtcdHung(EtcdFailed):
    """etcd was killed because it hung."""


class MemberRemoved(FatalError):
    """This member has been removed from the etcd cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdOptions:
    """The settings of one etcd member. Clients connect to `port`, and peers to `port + 1`."""

    name: str
    address: str
    port: int
    directory: Path
    tls: TlsFiles
    initial_cluster: str = ""
    """The members of the cluster to join at the first start, as `name=peer URL,...`.

    "" creates a new cluster.
    """
    flags: tuple[str, ...] = ()
    checks_corruption: bool = True
    """Whether etcd refuses to start if its data differs from that of another member."""

    @property
    def working_directory(self) -> Path:
        """The directory in which etcd starts. It holds the copies of the TLS files."""
        return self.directory.with_name(f"{self.directory.name}-tls")

    def client(self, *, timeout: float = TIMEOUT_SECONDS) -> EtcdClient:
        """Return an etcd client that connects only to this server's etcd member."""
        return EtcdClient([(self.address, self.port)], self.tls, timeout=timeout)


def peer_url(address: str, port: int) -> str:
    """Return the peer URL of the etcd member that has this address and client port."""
    return f"https://{url_host(address)}:{port + 1}"


def find_program() -> str:
    """Return the path of the etcd executable. Raise EtcdFailed if it is not installed."""
    program = shutil.which("etcd")
    if program is None:
        raise EtcdFailed(f"etcd is not installed. Run: {install_command('etcd-server')}")
    return program


def command(options: EtcdOptions) -> list[str]:
    """Return the command line that starts etcd. Raise EtcdFailed if it is not installed."""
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
        # The Raft log stays in memory until a snapshot. The default of 100,000 entries uses too much memory
        # for a Raspberry Pi.
        "snapshot-count": SNAPSHOT_ENTRIES,
        "max-wals": 2,
        "max-snapshots": 2,
        "max-request-bytes": 4 << 20,
        "experimental-initial-corrupt-check": str(options.checks_corruption).lower(),
        "enable-grpc-gateway": "false",
        "logger": "zap",
        "log-level": "warn",
    }
    return [find_program(), *(f"--{name}={value}" for name, value in settings.items()), *options.flags]


async def run_once(options: EtcdOptions) -> NoReturn:
    """Run etcd until it exits or the task is canceled.

    Raises:
        MemberRemoved: etcd reported that this member was removed from the cluster.
        EtcdExited: etcd exited. The message contains its last log lines.
        EtcdHung: etcd did not react on its peer port, for which it needs no quorum.
    """

    async def probe() -> None:
        await probe_connection(asyncio.open_connection(options.address, options.port + 1))

    output = _EtcdLog()
    try:
        _copy_tls_files(options)
        private_folder(options.directory)
        ETCD_USER.give(options.directory)
        with opened_folder(options.directory) as data:
            async with running(_program(options, data, output=output)) as child:
                try:
                    await race(
                        child.raise_on_exit(probe), output.removed.wait(), _keep_tls_files_current(options)
                    )
                except ProgramFailed as error:
                    if isinstance(error, ProgramHung):
                        raise EtcdHung("etcd hung and was killed") from error
    except (OSError, ProgramFailed) as error:
        raise EtcdExited(None, [str(error)]) from error
    if output.removed.is_set():
        raise MemberRemoved(options.name)
    raise EtcdExited(child.exit_code, output.last_errors)


def _program(options: EtcdOptions, data: int, *, output: "_EtcdLog") -> Program:
    architecture = {} if goarch() == "amd64" else {"ETCD_UNSUPPORTED_ARCH": goarch()}
    return Program(
        # etcd's user cannot enter the parent directories, so it reaches its data through a file descriptor.
        command(replace(options, directory=Path(f"/proc/self/fd/{data}"), tls=TLS_COPIES)),
        user=ETCD_USER,
        capabilities=port_capabilities(options.port),
        cwd=options.working_directory,
        env=helper_environment(**architecture),
        files=(data,),
        output=output.receive,
        has_own_session=True,
    )


def _copy_tls_files(options: EtcdOptions) -> None:
    files = {
        TLS_COPIES.authority.name: options.tls.authority.read_bytes(),
        TLS_COPIES.key.name: options.tls.key.read_bytes(),
        TLS_COPIES.certificate.name: options.tls.certificate.read_bytes(),
    }
    ETCD_USER.share(options.working_directory, files)


async def _keep_tls_files_current(options: EtcdOptions) -> NoReturn:
    while True:
        await asyncio.sleep(CERTIFICATE_CHECK_SECONDS)
        with suppress(OSError):  # The old copies stay valid for months, and the next check tries again.
            _copy_tls_files(options)


class _EtcdLog:
    """Collects etcd's last errors, and detects that the member was removed from the cluster."""

    def __init__(self) -> None:
        self.removed = asyncio.Event()
        self.last_errors: deque[str] = deque(maxlen=ERROR_LOG_LINES)

    def receive(self, lines: str) -> None:
        for line in lines.rstrip().split("\n"):
            # Check the caller, because other log lines can quote a key or an untrusted TLS handshake.
            if '"caller":"etcdserver/server.go' in line and any(marker in line for marker in REMOVAL_MARKERS):
                self.removed.set()
            # Use the debug level. While a peer is offline, etcd logs many lines per second, which would wear
            # out an SD card.
            log.debug("%s", text := line[:500])
            if (not self.last_errors or text.startswith(("{", "panic"))) and (
                '"level":"warn"' not in text or "etcdmain/" in text
            ):
                self.last_errors.append(text)
