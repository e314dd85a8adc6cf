"""Objects that a pod refers to, which its node may therefore see (as in Kubernetes' node authorizer)."""

from collections.abc import Iterator
from typing import NamedTuple

from edgekube.api.resource import AnyResource
from edgekube.api.types import core_v1
from edgekube.control.persistent_volumes import pod_claims
from edgekube.control.resource_claims import RESOURCE_CLAIMS_PATH, pod_resource_claims
from edgekube.control.trust_bundles import TRUST_BUNDLES_PATH, bundle_projections

CONFIG_MAPS, SECRETS, PODS = "v1/configmaps", "v1/secrets", "v1/pods"
CLAIMS, VOLUMES = "v1/persistentvolumeclaims", "v1/persistentvolumes"
POLICIES, NAMESPACES = "networking.k8s.io/v1/networkpolicies", "v1/namespaces"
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
            *(ObjectRef(path, namespace, name) for path, name in _spec_references(pod.spec) if name),
            *claims,
            *devices,
            *(ObjectRef(TRUST_BUNDLES_PATH, "", source.name) for source in bundle_projections(pod)),
        )
    )


def volume_secrets(volume: core_v1.PersistentVolume) -> frozenset[ObjectRef]:
    """Return the Secrets with which a node mounts a bound volume; not those of the driver's controller."""
    spec = volume.spec
    if spec.claim_ref is None:
        return frozenset()
    named = [spec.csi.node_stage_secret_ref, spec.csi.node_publish_secret_ref] if spec.csi else []
    named += [spec.iscsi.secret_ref] if spec.iscsi else []
    return frozenset(
        ObjectRef(SECRETS, ref.namespace or spec.claim_ref.namespace, ref.name) for ref in named if ref
    )


def _spec_references(spec: core_v1.PodSpec) -> Iterator[tuple[str, str]]:
    for secret in spec.image_pull_secrets:
        yield SECRETS, secret.name
    for group in (spec.init_containers, spec.containers, spec.ephemeral_containers):
        for container in group:
            yield from _environment_references(container)
    for volume in spec.volumes:
        mounted_with = (
            volume.csi.node_publish_secret_ref if volume.csi else None,
            volume.iscsi.secret_ref if volume.iscsi else None,
        )
        yield from ((SECRETS, reference.name) for reference in mounted_with if reference)
        if volume.config_map is not None:
            yield CONFIG_MAPS, volume.config_map.name
        if volume.secret is not None:
            yield SECRETS, volume.secret.secret_name
        for source in volume.projected.sources if volume.projected is not None else ():
            if source.config_map is not None:
                yield CONFIG_MAPS, source.config_map.name
            if source.secret is not None:
                yield SECRETS, source.secret.name


def _environment_references(
    container: core_v1.Container | core_v1.EphemeralContainer,
) -> Iterator[tuple[str, str]]:
    for variable in container.env:
        source = variable.value_from
        if source is not None and source.config_map_key_ref is not None:
            yield CONFIG_MAPS, source.config_map_key_ref.name
        if source is not None and source.secret_key_ref is not None:
            yield SECRETS, source.secret_key_ref.name
    for whole in container.env_from:
        if whole.config_map_ref is not None:
            yield CONFIG_MAPS, whole.config_map_ref.name
        if whole.secret_ref is not None:
            yield SECRETS, whole.secret_ref.name
