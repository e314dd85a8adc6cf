"""Holds the settings of `pull`, which is imported only when a node pulls an image."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.runtime.base import ClusterServers
from edgekube.host.runtime.podman.service import PodmanService
from edgekube.host.runtime.registry.destinations import ClusterAddresses
from edgekube.host.runtime.registry.lan import Lan


@dataclass(frozen=True, slots=True, kw_only=True)
class PullOptions:
    """Settings for pulling images."""

    insecure: Sequence[str] = ()
    """Registries (`host[:port]`) whose TLS certificates are not verified."""
    downloads: Path | None = None
    """The folder for partially downloaded blobs."""
    registries: Path | None = None
    """The registries.yaml file, which configures mirrors and credentials."""
    localhost_fallback: str = ""
    """An IP address to try when a registry on localhost refuses the connection."""
    lan: Lan | None = None
    """The nodes on the same LAN with which layers are shared."""
    servers: ClusterServers | None = None
    """The servers that store pushed images."""
    service: PodmanService | None = None
    """The agent's own podman service. Without it, the memory of pulls and loads cannot be limited."""
    cluster: Callable[[], ClusterAddresses] = ClusterAddresses
    """Returns the cluster's own addresses, to which a registry must not direct the agent."""
