"""A container runtime backend for a Docker daemon that already runs on the machine.

It does not change Docker's settings, or any containers, images and volumes that edgekube did not create. Read
`runtime` first. `translate` converts between runtime types and the Docker API.
"""

from edgekube.host.runtime.docker.runtime import DockerRuntime, data_root, open_runtime

__all__ = ["DockerRuntime", "data_root", "open_runtime"]
