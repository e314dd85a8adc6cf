"""Our own connection to podman, for what podman-py cannot do: exec with stdin, attach, and pings that wait for no thread."""

from edgekube.runtime.engine.connection import EngineSocket
from edgekube.runtime.podman.client import API_VERSION


class PodmanSocket(EngineSocket):
    """libpod's API."""

    name = "podman"
    prefix = f"/v{API_VERSION}/libpod"
