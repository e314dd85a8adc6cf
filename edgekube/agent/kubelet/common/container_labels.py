"""Defines the container labels that let the agent recognize its containers after a restart."""

from collections.abc import Mapping

from edgekube.api.edge.pod_config import config_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import LOG_PATH_LABEL

POD_UID = "edgekube.io/pod-uid"
POD_NAME = "edgekube.io/pod-name"
POD_NAMESPACE = "edgekube.io/pod-namespace"
CONTAINER_NAME = "edgekube.io/container-name"
ATTEMPT = "edgekube.io/attempt"
POD_RESTARTS = "edgekube.io/pod-restarts"
"""The number of pod restarts before the container was created."""
CONFIG_VERSION = "edgekube.io/config-version"
"""The `PodConfig.version` that the container was created with."""
VOLUME_EPOCHS = "edgekube.io/volume-epochs"
"""The versions of the data in the pod's local-path volumes when the container was created."""
NODE_IP = "edgekube.io/node-ip"
"""The node's address when the container was created. It is set only if the environment contains it."""
MISSING_DISKS = "edgekube.io/missing-disks"
"""The mount points of the disks that the container was created without, as a JSON list."""
BOOT_ID = "edgekube.io/boot-id"
IMAGE = "edgekube.io/image"
IMAGE_ID = "edgekube.io/image-id"
"""The image ID to report in the container status, which is the image's registry digest."""
LOG_PATH = LOG_PATH_LABEL
RESOURCES = "edgekube.io/resources"
"""The resource requests and limits that the container was created with, as JSON."""


def container_labels(
    pod: core_v1.Pod, container: core_v1.Container, *, attempt: int, boot_id: str, log_path: str
) -> dict[str, str]:
    """Return the labels for a new container.

    Args:
        attempt: The number of earlier attempts to run this container.
        boot_id: The ID of the node's current boot.
        log_path: The path of the container's log file.
    """
    return {
        POD_UID: pod.metadata.uid,
        POD_NAME: pod.metadata.name,
        POD_NAMESPACE: pod.metadata.namespace,
        CONTAINER_NAME: container.name,
        ATTEMPT: str(attempt),
        BOOT_ID: boot_id,
        POD_RESTARTS: "0",
        CONFIG_VERSION: config_of(pod).version,
        IMAGE: container.image,
        LOG_PATH: log_path,
    }


def runtime_name(pod: core_v1.Pod, container: str, *, attempt: int) -> str:
    """Return the container's name in the runtime, which is unique on the node.

    Args:
        container: The name of the container in the pod spec.
        attempt: The number of earlier attempts to run this container.
    """
    meta = pod.metadata
    return f"k8s_{container}_{meta.name}_{meta.namespace}_{meta.uid}_{attempt}"


def attempt_of(labels: Mapping[str, str]) -> int:
    """Return the attempt number from a container's labels. The first attempt is 0."""
    text = labels.get(ATTEMPT, "0")
    return int(text) if text.isdecimal() else 0


def pod_restarts_of(labels: Mapping[str, str]) -> int:
    """Return how many times the whole pod had restarted when the container was created."""
    text = labels.get(POD_RESTARTS, "0")
    return int(text) if text.isdecimal() else 0


def has_other_config(labels: Mapping[str, str], pod: core_v1.Pod) -> bool:
    """Return whether a container must restart because its pod has received another configuration."""
    return labels.get(CONFIG_VERSION, "") != config_of(pod).version


def pod_of(labels: Mapping[str, str]) -> core_v1.Pod:
    """Return a Pod with only the namespace, name and UID from a container's labels, for use in events."""
    metadata = meta_v1.ObjectMeta(
        namespace=labels.get(POD_NAMESPACE, ""), name=labels.get(POD_NAME, ""), uid=labels.get(POD_UID, "")
    )
    return core_v1.Pod(metadata=metadata, spec=core_v1.PodSpec(containers=()))
