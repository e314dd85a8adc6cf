"""Reads annotations, and defines the keys that more than one package uses."""

from edgekube.lib.json_types import JsonObject

MIRROR_ANNOTATION = "kubernetes.io/config.mirror"
"""Marks a mirror pod, which represents a static pod in the API. The value is the static pod's hash."""
CONFIG_SOURCE_ANNOTATION = "kubernetes.io/config.source"
"""The source of a pod. The value is "file" for a static pod, and a missing value means "api"."""
CONFIG_HASH_ANNOTATION = "kubernetes.io/config.hash"
"""The hash of a static pod's manifest."""
STORAGE_CLASS_ANNOTATION = "volume.beta.kubernetes.io/storage-class"
"""The deprecated form of `spec.storageClassName`. It takes precedence over that field."""
MOUNT_OPTIONS_ANNOTATION = "volume.beta.kubernetes.io/mount-options"
"""The deprecated form of a PersistentVolume's `spec.mountOptions`. It takes precedence over that field."""
INGRESS_CLASS_ANNOTATION = "kubernetes.io/ingress.class"
"""The deprecated form of `spec.ingressClassName`."""
TOPOLOGY_MODE_ANNOTATION = "service.kubernetes.io/topology-mode"
"""Enables topology-aware routing for a Service."""
TOPOLOGY_HINTS_ANNOTATION = "service.kubernetes.io/topology-aware-hints"
"""The deprecated form of the topology mode annotation."""
MOUNTABLE_SECRETS_ANNOTATION = "kubernetes.io/enforce-mountable-secrets"
"""Restricts the pods of a ServiceAccount to the Secrets that the account lists."""
DEFAULT_CONTAINER_ANNOTATION = "kubectl.kubernetes.io/default-container"
"""The container that logs, exec and attach use if the user names none."""
ANNOUNCED_BY_ANNOTATION = "edgekube.io/announced-by"
"""The node that announces a Service's load balancer address on the LAN."""
CONFINED_ANNOTATION = "edgekube.io/confined"
"""Marks a Service whose namespace may not use hostPorts. Only the API server can set or remove it."""
APPARMOR_PREFIX = "container.apparmor.security.beta.kubernetes.io/"
"""The prefix of the deprecated annotations that set a container's AppArmor profile."""


def annotations_of(tree: JsonObject) -> dict[str, str]:
    """Return the annotations of an object in its JSON form."""
    return tree.get("metadata", {}).get("annotations") or {}
