"""Labels on containers, by which a restarted agent recognizes them."""

from collections.abc import Mapping

from edgekube.api.types import core_v1
from edgekube.runtime.base import SECRETS_LABEL

POD_UID = "edgekube.io/pod-uid"
POD_NAME = "edgekube.io/pod-name"
POD_NAMESPACE = "edgekube.io/pod-namespace"
CONTAINER_NAME = "edgekube.io/container-name"
ATTEMPT = "edgekube.io/attempt"
POD_RESTARTS = "edgekube.io/pod-restarts"
"""How often a rule RestartAllContainers had made the pod begin anew when the container was made."""
BOOT_ID = "edgekube.io/boot-id"
IMAGE = "edgekube.io/image"
IMAGE_ID = "edgekube.io/image-id"
"""What the status tells of the image: its digest in a registry."""
LOG_PATH = "edgekube.io/log-path"
RESOURCES = "edgekube.io/resources"
"""What the container was made with, as JSON."""


def container_labels(
    pod: core_v1.Pod, container: core_v1.Container, *, attempt: int, boot_id: str, log_path: str
) -> dict[str, str]:
    """Return the labels of one attempt at running a container."""
    secrets = {SECRETS_LABEL: "true"} if _has_secrets(container) else {}
    return secrets | {
        POD_UID: pod.metadata.uid,
        POD_NAME: pod.metadata.name,
        POD_NAMESPACE: pod.metadata.namespace,
        CONTAINER_NAME: container.name,
        ATTEMPT: str(attempt),
        BOOT_ID: boot_id,
        POD_RESTARTS: "0",
        IMAGE: container.image,
        LOG_PATH: log_path,
    }


def _has_secrets(container: core_v1.Container) -> bool:
    """Tell whether Secrets are in the environment, from where they may come into the command, too."""
    return any(source.secret_ref for source in container.env_from) or any(
        variable.value_from and variable.value_from.secret_key_ref for variable in container.env
    )


def runtime_name(pod: core_v1.Pod, container: str, *, attempt: int) -> str:
    """Return the name the runtime knows an attempt by, unique on the node."""
    meta = pod.metadata
    return f"k8s_{container}_{meta.name}_{meta.namespace}_{meta.uid}_{attempt}"


def attempt_of(labels: Mapping[str, str]) -> int:
    """Return which attempt a container is, 0 the first."""
    text = labels.get(ATTEMPT, "0")
    return int(text) if text.isdecimal() else 0


def pod_restarts_of(labels: Mapping[str, str]) -> int:
    """Return after how many restarts of the whole pod a container was made."""
    text = labels.get(POD_RESTARTS, "0")
    return int(text) if text.isdecimal() else 0
