"""What a server of several keeps on its disk about its place in the cluster."""

import shutil
import socket
from dataclasses import replace
from enum import Enum
from typing import Any

import msgspec

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.ha.etcd_process import EtcdOptions
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import sync_folder, write_changed
from edgekube.store.etcd.client import TlsFiles

FIXED_SETTINGS = (
    "cluster",
    "port",
    "broker_port",
    "etcd_port",
    "cluster_cidr",
    "service_cidr",
    "cluster_domain",
)
"""Options that are the same on all servers."""
SETTINGS = (
    *FIXED_SETTINGS,
    "virtual_ip",
    "tls_san",
    "cells",
    "external_ip_cidr",
    "network",
    "cloud",
    "discovery",
    "anonymous_auth",
)
"""Options that a joining server takes over, unless it has a flag for them."""


class MembershipError(EdgekubeError):
    """The server cannot take its place in the cluster; `str()` says what to do."""


class Phase(Enum):
    """Where a server is on its way into the cluster, or out of it."""

    FOUNDING = "founding"
    """Its next start makes a new etcd of one member, out of the embedded store if there is one."""
    JOINING = "joining"
    MEMBER = "member"
    REMOVED = "removed"


class MemberState(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The content of `ServerPaths.member`; name and address are empty until the first start."""

    phase: Phase
    name: str = ""
    address: str = ""
    generation: int = 1
    """Grows with each reset and restore: a server that meets a higher one starts empty."""
    initial_cluster: str = ""
    settings: dict[str, Any] = {}
    peers: tuple[str, ...] = ()
    """Addresses of the other servers; while founding, of those before the reset or restore."""
    peer_port: int = 0
    is_external: bool = False
    """Whether etcd is somebody else's (--store)."""


def load_state(paths: ServerPaths) -> MemberState | None:
    """Return the state, None of a server that is no member; raises MembershipError."""
    try:
        return msgspec.json.decode(paths.member.read_bytes(), type=MemberState)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise MembershipError(f"{paths.member}: {error}; remove {paths.root} and join again") from error


def save_state(paths: ServerPaths, state: MemberState, **changes: Any) -> MemberState:
    """Write the state with these changes, and return it."""
    state = msgspec.structs.replace(state, **changes)
    write_changed(paths.member, msgspec.json.encode(state))
    return state


def own_name(options: ServerOptions) -> str:
    """Return the name that a new member has."""
    return options.node_name or socket.gethostname().lower()


def settings_of(options: ServerOptions) -> dict[str, Any]:
    """Return those of SETTINGS that are not the defaults."""
    default = ServerOptions()
    return {name: value for name in SETTINGS if (value := getattr(options, name)) != getattr(default, name)}


def flag_of(name: str, value: Any) -> str:
    """Return a setting as it is written on the command line."""
    if value is True:
        return f"--{name.replace('_', '-')}"
    if value is False:
        return f"--no-{name.replace('_', '-')}"
    return " ".join(
        f"--{name.replace('_', '-')}={each}"
        for each in (value if isinstance(value, list | tuple) else [value])
    )


def effective_options(options: ServerOptions, state: MemberState) -> ServerOptions:
    """Return the options with the cluster's settings and the member's address; raises MembershipError."""
    if options.settled and options.advertise != state.address:
        raise MembershipError(
            f"--advertise {options.advertise}: the other servers know this one as {state.address}; to move it, remove "
            f"{options.data_dir} and join again, or, if it is the only server, run it once with --cluster-reset"
        )
    if state.is_external != bool(options.store):
        raise MembershipError(
            f"--store: this server became a member {'with' if state.is_external else 'without'} it"
        )
    inherited: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in state.settings.items()
        if name in SETTINGS
    }
    options = replace(
        options, **inherited | settings_of(options), advertise=state.address, settled=True, is_replicated=True
    )
    if options.virtual_ip and ("::" if ":" in options.virtual_ip else "0.0.0.0") not in options.bind:
        return replace(options, bind=tuple(dict.fromkeys((*options.bind, options.virtual_ip))))
    return options


def peer_tls(paths: ServerPaths) -> TlsFiles:
    """Return the files by which servers and their etcd members know each other."""
    return TlsFiles(
        authority=paths.tls / "peer-ca.crt", certificate=paths.tls / "peer.crt", key=paths.tls / "peer.key"
    )


def etcd_options(options: ServerOptions, state: MemberState) -> EtcdOptions:
    """Return the settings of the server's etcd member."""
    paths = ServerPaths(options.data_dir)
    return EtcdOptions(
        name=state.name,
        address=state.address,
        port=options.etcd_port,
        directory=paths.etcd,
        tls=peer_tls(paths),
        initial_cluster=state.initial_cluster,
        # etcd derives its cluster's id from this: members from before a reset are turned away.
        flags=(f"--initial-cluster-token={options.cluster}-{state.generation}",),
    )


def has_etcd_data(paths: ServerPaths) -> bool:
    """Tell whether the etcd member has ever started."""
    return any((paths.etcd / "member" / "wal").glob("*.wal"))


def set_etcd_data_aside(paths: ServerPaths) -> None:
    """Keep the member's data as `etcd.old`, in the place of what was kept before."""
    if has_etcd_data(paths):
        kept = paths.etcd.with_suffix(".old")
        shutil.rmtree(kept, ignore_errors=True)
        paths.etcd.rename(kept)
        sync_folder(paths.root)
    shutil.rmtree(paths.etcd, ignore_errors=True)
