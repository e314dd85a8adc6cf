"""Membership of a node, kept on its disk: how to reach the brokers, and the cluster's settings."""

from pathlib import Path

import msgspec

from edgekube.config.paths import AgentPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic

JOIN_PATH = "/edgekube/v1/join"
AUTHORITY_PATH = "/edgekube/v1/ca"
ANOTHER_BOARD = "another board"
"""Stands for the serial number of a key's board where that has none."""


class ClusterFacts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Settings of the cluster that every node needs; addresses and CIDRs as text."""

    cluster: str
    brokers: tuple[str, ...]
    """`mqtts://host:port`, tried in turn."""
    cluster_dns: str
    cluster_domain: str
    cluster_cidr: str
    """Of IPv4; "" where pods have IPv6 addresses only."""
    service_cidr: str
    """Likewise."""
    cluster_cidr6: str = ""
    """In clusters whose pods have IPv6 addresses, too or only."""
    service_cidr6: str = ""
    """In clusters whose Services have IPv6 addresses, too or only."""
    network: str = "auto"
    """Which ways lead to other nodes' pods, where a node says nothing else: `auto`, `routes` or `vxlan`."""

    @property
    def dual_stack(self) -> bool:
        """Tell whether pods have addresses of both IP families."""
        return bool(self.cluster_cidr and self.cluster_cidr6)

    @property
    def ipv6_first(self) -> bool:
        """Tell whether pods, Services and nodes are known by their IPv6 addresses."""
        return ":" in self.cluster_dns


class Membership(msgspec.Struct, frozen=True, rename="camel"):
    """The node's name and its cluster's settings."""

    node_name: str
    facts: ClusterFacts
    server: str = ""
    """URL of the API server that answered last."""


class NotJoined(EdgekubeError):
    """This node has no membership, or an unreadable one."""


def load(path: Path) -> Membership:
    """Read the membership; raises NotJoined."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Membership)
    except (FileNotFoundError, msgspec.DecodeError) as error:
        raise NotJoined(f"{path}: {error}") from error


def save(path: Path, membership: Membership) -> None:
    """Write the membership."""
    write_atomic(path, msgspec.json.encode(membership))


def is_copied(paths: AgentPaths, serial: str) -> bool:
    """Tell whether the key is another board's than the one with this serial number ("": it has none)."""
    try:
        owner = paths.key_serial.read_text(errors="replace")
    except FileNotFoundError:
        return False
    # A new firmware may begin to tell a number, or cease to.
    return owner == ANOTHER_BOARD or bool(owner and serial and owner != serial)


def mark_copied(paths: AgentPaths) -> None:
    """Note that the key is another board's."""
    write_atomic(paths.key_serial, ANOTHER_BOARD.encode())
