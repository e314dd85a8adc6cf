"""Objects that a pod refers to, which its node may therefore see (as in Kubernetes' node authorizer)."""

from typing import NamedTuple

from edgekube.api.edge.resource_claims import RESOURCE_CLAIMS_PATH, pod_resource_claims
from edgekube.api.helpers.pod_references import (
    persistent_volume_secrets,
    pod_claims,
    pod_config_map_names,
    pod_secret_names,
)
from edgekube.api.helpers.trust_bundles import TRUST_BUNDLES_PATH, bundle_projections
from edgekube.api.resource import AnyResource
from edgekube.api.types import core_v1

CONFIG_MAPS = "v1/configmaps"
SECRETS = "v1/secrets"
PODS = "v1/pods"
CLAIMS = "v1/persistentvolumeclaims"
VOLUMES = "v1/persistentvolumes"
POLICIES = "networking.k8s.io/v1/networkpolicies"
NAMESPACES = "v1/namespaces"
ATTACHMENTS = "storage.k8s.io/v1/volumeattachments"
SLICES = "discovery.k8s.io/v1/endpointslices"


class ObjectRef(NamedTuple):
    """An object by path, `v1/configmaps`, namespace and name."""

    path: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.path}/{self.namespace}/{self.name}"


SELECTED_BUNDLES = ObjectRef(TRUST_BUNDLES_PATH, "", "")
"""Stands for the trust bundles that a pod chooses by signer and labels, not by name."""


def resource_path(resource: AnyResource) -> str:
    """Return `v1/pods`, `discovery.k8s.io/v1/endpointslices`."""
    return f"{resource.api_version}/{resource.plural}"


def pod_references(pod: core_v1.Pod) -> frozenset[ObjectRef]:
    """Return the ConfigMaps and Secrets a pod names anywhere, its claims and its trust bundles."""
    namespace = pod.metadata.namespace
    claims = (ObjectRef(CLAIMS, *key) for key, _ in pod_claims(pod))
    devices = (ObjectRef(RESOURCE_CLAIMS_PATH, *key) for key in pod_resource_claims(pod).values())
    return frozenset(
        (
            *(ObjectRef(SECRETS, namespace, name) for name in pod_secret_names(pod)),
            *(ObjectRef(CONFIG_MAPS, namespace, name) for name in pod_config_map_names(pod)),
            *claims,
            *devices,
            *(ObjectRef(TRUST_BUNDLES_PATH, "", source.name) for source in bundle_projections(pod)),
        )
    )


def volume_secrets(volume: core_v1.PersistentVolume) -> frozenset[ObjectRef]:
    """Return the Secrets with which a node mounts a bound volume; not those of the driver's controller."""
    return frozenset(ObjectRef(SECRETS, *key) for key in persistent_volume_secrets(volume))
