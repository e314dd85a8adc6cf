"""Converts podman API errors to the exceptions of the container runtime interface."""

from edgekube.host.runtime.base import (
    ContainerNotFound,
    ContainerRuntimeError,
    ImageNotFound,
    InvalidContainerSpec,
    StartInterrupted,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.messages import without_quotations
from edgekube.host.runtime.podman.private_files.seccomp import RESTRICTED_PROFILE_NAME, UNUSABLE


def to_runtime_error(error: EngineApiError, container: str) -> ContainerRuntimeError:
    """Return the runtime exception for a podman error. `container` is the container's ID or name."""
    text = without_quotations(f"{error} {error.cause}")
    if "no such container" in text or "no container with" in text:
        return ContainerNotFound(f"no container {container}")
    if "already exists: OCI runtime error" in text:
        return StartInterrupted(str(error))
    if "image not known" in text or "no such image" in text:
        return ImageNotFound(str(error))
    if RESTRICTED_PROFILE_NAME in f"{error} {error.cause}":
        return InvalidContainerSpec(UNUSABLE)
    if error.status in {400, 500} and "internal libpod" not in text:
        return InvalidContainerSpec(str(error))
    return ContainerRuntimeError(str(error))
