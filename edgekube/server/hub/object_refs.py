"""Finds the objects that a pod refers to.

A node may receive these objects for its own pods, as with the Node authorizer of Kubernetes.
"""

from typing import NamedTuple

from edgekube.api.edge.pushed_images import PUSHED_IMAGES_PATH, pushed_image_names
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
    """Identifies an object by its resource path (such as `v1/configmaps`), namespace and name."""

    path: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.path}/{self.namespace}/{self.name}"


SELECTED_BUNDLES = ObjectRef(TRUST_BUNDLES_PATH, "", "")
"""A placeholder reference for the ClusterTrustBundles that a pod selects by signer and labels instead of by
name.
"""


def resource_path(resource: AnyResource) -> str:
    """Return the API version and plural name of a resource, such as `v1/pods`."""
    return f"{resource.api_version}/{resource.plural}"


def pod_references(pod: core_v1.Pod) -> frozenset[ObjectRef]:
    """Return the objects that a pod uses, such as its ConfigMaps, Secrets, PVCs and PushedImages."""
    namespace = pod.metadata.namespace
    claims = (ObjectRef(CLAIMS, *key) for key, _ in pod_claims(pod))
    devices = (ObjectRef(RESOURCE_CLAIMS_PATH, *key) for key in pod_resource_claims(pod).values())
    return frozenset(
        (
            *(ObjectRef(SECRETS, namespace, name) for name in pod_secret_names(pod)),
            *(ObjectRef(CONFIG_MAPS, namespace, name) for name in pod_config_map_names(pod)),
            *(ObjectRef(PUSHED_IMAGES_PATH, namespace, name) for name in pushed_image_names(pod)),
            *claims,
            *devices,
            *(ObjectRef(TRUST_BUNDLES_PATH, "", source.name) for source in bundle_projections(pod)),
        )
    )


def volume_secrets(volume: core_v1.PersistentVolume) -> frozenset[ObjectRef]:
    """Return the Secrets that a node needs to mount a bound volume.

    Secrets that only the CSI driver's controller uses are not included.
    """
    return frozenset(ObjectRef(SECRETS, *key) for key in persistent_volume_secrets(volume))
