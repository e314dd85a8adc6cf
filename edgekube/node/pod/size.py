"""
How many parts a pod may have on this node. Pure.

Each costs the node a mount, a process or a question to the server, outside of all limits of the pod, and one request to the
API can hold tens of thousands.
"""

from edgekube.api.types import core_v1
from edgekube.node.common.pod_spec import every_container


def excess(pod: core_v1.Pod) -> str:
    """Return of what a pod has too many, in words; "" of nothing."""
    containers = tuple(every_container(pod))
    volumes = pod.spec.volumes
    sources = [source for volume in volumes if volume.projected for source in volume.projected.sources]
    keys = (item.value_from.file_key_ref for each in containers for item in each.env if item.value_from)
    counts = {
        "containers": (len(containers), 128),
        "volumes and projected sources": (len(volumes) + len(sources), 512),
        "ServiceAccount tokens": (sum(source.service_account_token is not None for source in sources), 32),
        "certificates": (sum(source.pod_certificate is not None for source in sources), 8),
        "volume mounts": (sum(len(each.volume_mounts) for each in containers), 2048),
        "files of variables": (len({(key.volume_name, key.path) for key in keys if key}), 32),
        "image pull secrets": (len(pod.spec.image_pull_secrets), 64),
    }
    for what, (count, most) in counts.items():
        if count > most:
            return f"the pod has {count} {what}; a node takes at most {most}"
    return ""
