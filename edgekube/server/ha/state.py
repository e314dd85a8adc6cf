"""Read and write a server's record of its membership in a multi-server control plane."""

import shutil
import socket
from dataclasses import replace
from enum import Enum
from typing import Any

import msgspec

from edgekube.apiserver.store.etcd.client import TlsFiles
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.errors import FatalError
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored, write_mirrored
from edgekube.lib.filesystem.files import sync_folder
from edgekube.server.ha.etcd_process import EtcdOptions

FIXED_SETTINGS = (
    "cluster",
    "port",
    "broker_port",
    "etcd_port",
    "cluster_cidr",
    "service_cidr",
    "cluster_domain",
)
"""The options that must be the same on all servers."""
SETTINGS = (
    *FIXED_SETTINGS,
    "virtual_ip",
    "tls_san",
    "service_node_port_range",
    "external_ip_cidr",
    "ingress_trusted_proxies",
    "network",
    "cloud",
    "discovery",
    "anonymous_auth",
    "profile",
    "pod_security_default",
    "pod_security_exempt_namespaces",
)
"""The options that a joining server inherits from the cluster, unless its own flags set them."""


class MembershipError(FatalError):
    """The server cannot join or stay in the control plane. The message explains what to do."""


class Phase(Enum):
    """The stage of a server's membership in the control plane."""

    FOUNDING = "founding"
    """The next start creates a new single-member etcd cluster and imports the embedded store, if any."""
    JOINING = "joining"
    MEMBER = "member"
    REMOVED = "removed"


class MemberState(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A server's membership state, which is stored in the file `ServerPaths.member`.

    `name` and `address` are empty until the first start.
    """

    phase: Phase
    name: str = ""
    address: str = ""
    generation: int = 1
    """A counter that increases with each cluster reset or restore.

    A server that finds a peer with a higher generation rejoins with empty data.
    """
    is_superseded: bool = False
    """Whether another server was restored. This server's etcd must not start until it has rejoined."""
    initial_cluster: str = ""
    settings: dict[str, Any] = {}
    peers: tuple[str, ...] = ()
    """The addresses of the other servers.

    In the FOUNDING phase, these are the servers from before the reset or restore.
    """
    peer_port: int = 0
    is_external: bool = False
    """Whether the server uses an external etcd (`--store`) instead of running its own."""


def load_state(paths: ServerPaths) -> MemberState | None:
    """Read the server's membership state. Return None for a standalone server.

    Raises:
        MembershipError: The file is damaged.
    """
    try:
        return msgspec.json.decode(read_mirrored(paths.member), type=MemberState)
    except FileNotFoundError:
        return None
    except (DamagedFile, msgspec.DecodeError) as error:
        raise MembershipError(
            f"{paths.member} is damaged: {error}. Delete {paths.root}, and join this server to the "
            "cluster again"
        ) from error


def save_state(paths: ServerPaths, state: MemberState, **changes: Any) -> MemberState:
    """Apply `changes` to the server's membership state, save it to disk, and return the result."""
    state = msgspec.structs.replace(state, **changes)
    write_mirrored(paths.member, msgspec.json.encode(state))
    return state


def own_name(options: ServerOptions) -> str:
    """Return this server's name, which is `--node-name` or else the host name."""
    return options.node_name or socket.gethostname().lower()


def settings_of(options: ServerOptions) -> dict[str, Any]:
    """Return the cluster-wide server options (those in SETTINGS) that differ from the defaults."""
    default = ServerOptions()
    return {name: value for name in SETTINGS if (value := getattr(options, name)) != getattr(default, name)}


def flag_of(name: str, value: Any) -> str:
    """Format a cluster-wide server setting as a command-line flag."""
    if value is True:
        return f"--{name.replace('_', '-')}"
    if value is False:
        return f"--no-{name.replace('_', '-')}"
    return " ".join(
        f"--{name.replace('_', '-')}={each}"
        for each in (value if isinstance(value, list | tuple) else [value])
    )


def effective_options(options: ServerOptions, state: MemberState) -> ServerOptions:
    """Combine a server's options with the cluster's settings and the server's saved address.

    Raises:
        MembershipError: `--advertise` or `--store` conflicts with the saved state.
    """
    if options.is_advertise_fixed and options.advertise != state.address:
        raise MembershipError(
            f"--advertise {options.advertise}: this server is registered in its cluster with the address "
            f"{state.address}. To change the address, delete {options.data_dir} and join again. "
            "If this is the only server, run it once with --cluster-reset instead"
        )
    if state.is_external != bool(options.store):
        raise MembershipError(
            "--store: this server joined its cluster "
            f"{'with' if state.is_external else 'without'} --store, and that cannot be changed"
        )
    inherited: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in state.settings.items()
        if name in SETTINGS
    }
    options = replace(
        options,
        **inherited | settings_of(options),
        advertise=state.address,
        is_advertise_fixed=True,
        is_replicated=True,
    )
    if options.virtual_ip and ("::" if ":" in options.virtual_ip else "0.0.0.0") not in options.bind:
        return replace(options, bind=tuple(dict.fromkeys((*options.bind, options.virtual_ip))))
    return options


def peer_tls(paths: ServerPaths) -> TlsFiles:
    """Return the TLS files with which servers authenticate each other."""
    return TlsFiles(
        authority=paths.trusted("peer"), certificate=paths.tls / "peer.crt", key=paths.tls / "peer.key"
    )


def etcd_tls(paths: ServerPaths) -> TlsFiles:
    """Return the TLS files with which etcd members and their clients authenticate each other."""
    return TlsFiles(
        authority=paths.trusted("etcd"), certificate=paths.tls / "etcd.crt", key=paths.tls / "etcd.key"
    )


def etcd_options(options: ServerOptions, state: MemberState) -> EtcdOptions:
    """Return the settings of the server's etcd member."""
    paths = ServerPaths(options.data_dir)
    return EtcdOptions(
        name=state.name,
        address=state.address,
        port=options.etcd_port,
        directory=paths.etcd,
        tls=etcd_tls(paths),
        initial_cluster=state.initial_cluster,
        # etcd derives the cluster ID from this token, so it rejects members from before a reset.
        flags=(f"--initial-cluster-token={options.cluster}-{state.generation}",),
    )


def has_etcd_data(paths: ServerPaths) -> bool:
    """Return True if the server's etcd member has ever started and written data."""
    return any((paths.etcd / "member" / "wal").glob("*.wal"))


def set_etcd_data_aside(paths: ServerPaths) -> None:
    """Move the etcd data directory to `etcd.old`, replacing any previous one."""
    if has_etcd_data(paths):
        backup_dir = paths.etcd.with_suffix(".old")
        shutil.rmtree(backup_dir, ignore_errors=True)
        paths.etcd.rename(backup_dir)
        sync_folder(paths.root)
    shutil.rmtree(paths.etcd, ignore_errors=True)
