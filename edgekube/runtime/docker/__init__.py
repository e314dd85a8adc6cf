"""Containers by a Docker that runs on the machine already; its settings, containers, images and volumes are left alone."""

from edgekube.runtime.docker.runtime import DockerRuntime, data_root, open_runtime

__all__ = ["DockerRuntime", "data_root", "open_runtime"]
