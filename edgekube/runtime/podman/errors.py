"""Errors of podman's API, and the port's errors for them."""

from edgekube.runtime.base import (
    ContainerNotFound,
    ContainerRuntimeError,
    ImageNotFound,
    InvalidContainerSpec,
    StartInterrupted,
)
from edgekube.runtime.engine.connection import EngineApiError


def port_error(error: EngineApiError, container: str) -> ContainerRuntimeError:
    """Return the port's error for what podman said about a container (its id or name)."""
    text = f"{error} {error.cause}"
    if "no such container" in text or "no container with" in text:
        return ContainerNotFound(f"no container {container}")
    if "already exists: OCI runtime error" in text:
        return StartInterrupted(str(error))
    if "image not known" in text or "no such image" in text:
        return ImageNotFound(str(error))
    if error.status in {400, 500} and "internal libpod" not in text:
        return InvalidContainerSpec(str(error))
    return ContainerRuntimeError(str(error))
