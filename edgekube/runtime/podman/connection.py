"""A direct asyncio connection to podman, for operations that podman-py does not support.

These are exec with stdin, attach, and pings that must not wait for a free thread.
"""

from edgekube.runtime.engine.connection import EngineSocket
from edgekube.runtime.podman.client import API_VERSION


class PodmanSocket(EngineSocket):
    """A client for podman's libpod API."""

    name = "podman"
    prefix = f"/v{API_VERSION}/libpod"
