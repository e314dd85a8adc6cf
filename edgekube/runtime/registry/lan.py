"""What pulls need to know to share layers with the boards of their LAN."""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple

from edgekube.api.edge.machine_ports import NEIGHBOURS


class Lan(NamedTuple):
    """This board's present address and those of its neighbours, and any certificate with its key for TLS."""

    address: Callable[[], str]
    neighbours: Callable[[], Collection[str]]
    certificate: Path
    key: Path
    port: int = NEIGHBOURS
