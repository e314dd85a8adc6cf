"""Read and write the membership file, which a node saves when it joins a cluster.

The file holds the node's name, the URLs of the MQTT brokers and the cluster's network settings. With this
file, the agent can start without contacting the server.
"""

import shlex
from pathlib import Path

import msgspec

from edgekube.config.paths import AgentPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import DamagedFile, copy_of, read_checked_mirror, write_checked_mirror

PEM_HEADER = b"-----BEGIN CERTIFICATE-----"
JOIN_PATH = "/edgekube/v1/join"
AUTHORITY_PATH = "/edgekube/v1/ca"
ANOTHER_BOARD = "another board"
"""A placeholder that is stored instead of a serial number.

It marks a node key as copied from another board, even if the boards have no serial numbers.
"""


class ClusterFacts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The cluster settings that every node needs. Addresses and CIDRs are strings."""

    cluster: str
    brokers: tuple[str, ...]
    """The URLs of the MQTT brokers, as `mqtts://host:port`. The agent tries them in order."""
    cluster_dns: str
    cluster_domain: str
    cluster_cidr: str
    """The IPv4 CIDR for pods, or "" if pods have only IPv6 addresses."""
    service_cidr: str
    """The IPv4 CIDR for Services, or "" if Services have only IPv6 addresses."""
    cluster_cidr6: str = ""
    """The IPv6 CIDR for pods, or "" if pods have only IPv4 addresses."""
    service_cidr6: str = ""
    """The IPv6 CIDR for Services, or "" if Services have only IPv4 addresses."""
    network: str = "auto"
    """The routing mode for pod traffic between nodes: `auto`, `routes` or `vxlan`. A node can override it."""
    server_id: str = ""
    """Identifies the machine of a single server. See `edgekube.server.snapshots.succession`."""
    replaced_servers: tuple[str, ...] = ()
    """The IDs of the servers that a node has replaced. Their data is outdated, so nodes refuse them."""

    @property
    def dual_stack(self) -> bool:
        """Whether pods have both IPv4 and IPv6 addresses."""
        return bool(self.cluster_cidr and self.cluster_cidr6)

    @property
    def ipv6_first(self) -> bool:
        """Whether IPv6 is the primary IP family of pods, Services and nodes."""
        return ":" in self.cluster_dns


class Membership(msgspec.Struct, frozen=True, rename="camel"):
    """The node's name and the settings of the cluster that the node has joined."""

    node_name: str
    facts: ClusterFacts
    server: str = ""
    """The URL of the API server that responded most recently."""
    authority: str = ""
    """The hash of the cluster's CA. It verifies the server if the node has lost its CA certificate."""


class NotJoined(EdgekubeError):
    """The node's membership file and its copy are missing or damaged."""

    problem_reason = "NotJoined"


def load(path: Path) -> Membership:
    """Read the file with the settings that the node saved when it joined its cluster.

    Raises:
        NotJoined: The file and its copy are missing or damaged.
    """
    try:
        return msgspec.json.decode(read_checked_mirror(path), type=Membership)
    except (FileNotFoundError, DamagedFile, msgspec.DecodeError) as error:
        raise NotJoined(f"{path}: {error}") from error


def joined_name(paths: AgentPaths) -> str:
    """Return the name with which an agent has joined, or "" if it is unknown."""
    try:
        return load(paths.membership).node_name
    except (NotJoined, OSError):
        return ""


def save(path: Path, membership: Membership) -> None:
    """Atomically write the file that holds the node's name and its cluster's settings."""
    write_checked_mirror(path, msgspec.json.encode(membership))


def forget_command(path: Path) -> str:
    """Return the shell command that deletes the membership file, so that the agent joins again."""
    return shlex.join(["sudo", "rm", "-f", str(path), str(copy_of(path))])


def is_copied(paths: AgentPaths, serial: str) -> bool:
    """Return True if the node key was created on a different board.

    This happens when an SD card is cloned or moved to another board.

    Args:
        paths: The paths of the agent's files.
        serial: The serial number of this board, or "" if it has none.
    """
    try:
        key_serial = read_checked_mirror(paths.key_serial).decode()
    except (FileNotFoundError, DamagedFile):
        return False
    # A missing serial number is not a mismatch, because a firmware update can start or stop reporting one.
    return key_serial == ANOTHER_BOARD or bool(key_serial and serial and key_serial != serial)


def mark_copied(paths: AgentPaths) -> None:
    """Record on disk that the node's private key was copied from a different machine."""
    write_checked_mirror(paths.key_serial, ANOTHER_BOARD.encode())
