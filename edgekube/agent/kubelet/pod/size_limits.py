"""Limits the number of containers, volumes, tokens and similar items in one pod.

Each item costs the node a mount, a process or a request to the server, and the pod's resource limits do not
cover that cost. A single API request can contain tens of thousands of items. This module does no I/O.
"""

from edgekube.agent.kubelet.common.pod_spec import every_container
from edgekube.api.types import core_v1


def check_pod_size(pod: core_v1.Pod) -> str:
    """Check the number of containers, volumes and similar items in a pod against fixed limits.

    Returns:
        A message about the first limit that is exceeded, or "" if the pod is within all limits.
    """
    containers = tuple(every_container(pod))
    volumes = pod.spec.volumes
    sources = [source for volume in volumes if volume.projected for source in volume.projected.sources]
    keys = (
        item.value_from.file_key_ref for container in containers for item in container.env if item.value_from
    )
    counts = {
        "containers": (len(containers), 128),
        "volumes and projected sources": (len(volumes) + len(sources), 512),
        "ServiceAccount tokens": (sum(source.service_account_token is not None for source in sources), 32),
        "certificates": (sum(source.pod_certificate is not None for source in sources), 8),
        "volume mounts": (sum(len(container.volume_mounts) for container in containers), 2048),
        "environment variable files": (len({(key.volume_name, key.path) for key in keys if key}), 32),
        "image pull secrets": (len(pod.spec.image_pull_secrets), 64),
    }
    for item_type, (count, limit) in counts.items():
        if count > limit:
            return f"the pod has {count} {item_type}, but a node allows at most {limit}"
    return ""
