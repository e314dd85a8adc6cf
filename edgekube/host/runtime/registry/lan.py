"""Defines the settings that a node needs to share image layers with other nodes on its LAN."""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple

from edgekube.api.edge.reserved_ports import NEIGHBORS


class Lan(NamedTuple):
    """The settings for sharing image layers on a LAN.

    `address` returns this node's current IP address, and `neighbors` returns those of the other nodes.
    `certificate` and `key` are used for TLS. Any certificate works, because the nodes authenticate each other
    with a secret that they derive from the image's manifest.
    """

    address: Callable[[], str]
    neighbors: Callable[[], Collection[str]]
    certificate: Path
    key: Path
    port: int = NEIGHBORS
