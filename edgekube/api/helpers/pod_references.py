"""Lists the Secrets, ConfigMaps and PersistentVolumeClaims that a pod refers to.

The result determines what the pod's node may read. The node authorizer grants access to these objects, and
the hub (the server component that communicates with the agents) sends them to the node. The kubelet refreshes
a pod's volumes when any of the objects changes.

Sources: VisitPodSecretNames and VisitPodConfigmapNames in Kubernetes' pkg/api/v1/pod/util.go, and
VisitPVSecretNames in pkg/api/v1/persistentvolume/util.go.
"""

from collections.abc import Iterator
from typing import NamedTuple

from edgekube.api.edge.pod_config import PodConfig, config_of
from edgekube.api.edge.pod_rollouts import in_place_update_of, update_of
from edgekube.api.resource import Key
from edgekube.api.types import core_v1

BACKUP_SECRET = Key("kube-system", "edgekube-backups")
"""The Secret with the master key of all backups. No node may read it, even if a pod refers to it."""


class ConfigUse(NamedTuple):
    """A reference through which a pod gets variables or files from a ConfigMap or a Secret."""

    source: str
    """The kind and the name of the object, such as `ConfigMap/settings`."""
    is_optional: bool
    keys: tuple[str, ...] = ()
    """The keys that the pod uses. It is empty if the pod uses all keys."""
    is_read_once: bool = True
    """Whether a change takes effect only after a restart."""


def config_uses(spec: core_v1.PodSpec) -> Iterator[ConfigUse]:
    """Yield the references of a pod's environment variables and volumes to ConfigMaps and Secrets."""
    read_once = {mount.name for container in spec.init_containers for mount in container.volume_mounts}
    for container in _containers(spec):
        read_once.update(each.name for each in container.volume_mounts if each.sub_path or each.sub_path_expr)
        for source in container.env_from:
            if whole := source.secret_ref or source.config_map_ref:
                kind = "Secret" if source.secret_ref else "ConfigMap"
                yield ConfigUse(f"{kind}/{whole.name}", bool(whole.optional))
        for value in (each.value_from for each in container.env if each.value_from):
            if one := value.secret_key_ref or value.config_map_key_ref:
                kind = "Secret" if value.secret_key_ref else "ConfigMap"
                yield ConfigUse(f"{kind}/{one.name}", bool(one.optional), (one.key,))
    for volume in spec.volumes:
        for holder in volume.projected.sources if volume.projected else (volume,):
            if files := holder.secret or holder.config_map:
                kind = "Secret" if holder.secret else "ConfigMap"
                name = files.secret_name if isinstance(files, core_v1.SecretVolumeSource) else files.name
                keys = tuple(each.key for each in files.items)
                yield ConfigUse(f"{kind}/{name}", bool(files.optional), keys, volume.name in read_once)


def pod_configs(pod: core_v1.Pod) -> Iterator[PodConfig]:
    """Yield the configuration of a pod, and the one that its node returns to if a trial fails."""
    yield config_of(pod)
    if (trial := in_place_update_of(pod)) and trial.previous_config is not None:
        yield trial.previous_config


def pod_secret_names(pod: core_v1.Pod) -> set[str]:
    """Return the names of the Secrets that a pod uses in its own namespace.

    These are its image pull Secrets and the Secrets that its environment variables and volumes refer to.
    If the pod's node must download an update, they include the image pull Secrets of that update.
    """
    names = {reference.name for reference in pod.spec.image_pull_secrets}
    if update := update_of(pod):
        names.update(update.pull_secrets)
    names.update(_config_names(pod, "Secret"))
    for volume in pod.spec.volumes:
        if volume.azure_file:
            names.add(volume.azure_file.secret_name)
        names.update(reference.name for reference in _mount_credentials(volume))
    return {name for name in names if name and Key(pod.metadata.namespace, name) != BACKUP_SECRET}


def pod_config_map_names(pod: core_v1.Pod) -> set[str]:
    """Return the names of the ConfigMaps that a pod's environment variables and volumes use."""
    return _config_names(pod, "ConfigMap") - {""}


def pod_claims(pod: core_v1.Pod) -> Iterator[tuple[Key, bool]]:
    """Yield each PersistentVolumeClaim of a pod, and whether it belongs to a generic ephemeral volume."""
    for volume in pod.spec.volumes:
        if volume.persistent_volume_claim is not None:
            yield Key(pod.metadata.namespace, volume.persistent_volume_claim.claim_name), False
        elif volume.ephemeral is not None:
            yield Key(pod.metadata.namespace, f"{pod.metadata.name}-{volume.name}"), True


def has_volume_claims(pod: core_v1.Pod) -> bool:
    """Return whether a pod uses a PersistentVolumeClaim, including that of a generic ephemeral volume."""
    return any(pod_claims(pod))


def projected_sources(pod: core_v1.Pod) -> Iterator[core_v1.VolumeProjection]:
    """Yield the sources of all projected volumes of a pod."""
    for volume in pod.spec.volumes:
        if volume.projected:
            yield from volume.projected.sources


def persistent_volume_secrets(volume: core_v1.PersistentVolume) -> set[Key]:
    """Return the Secrets that a node needs to mount a PersistentVolume.

    The result is empty if the volume is not bound. The Secrets of a CSI driver's controller are not included.
    A reference without a namespace means the namespace of the claim.
    """
    spec = volume.spec
    if spec.claim_ref is None:
        return set()
    keys = {Key(reference.namespace, reference.name) for reference in _persistent_mount_credentials(spec)}
    if spec.azure_file:
        keys.add(Key(spec.azure_file.secret_namespace or "", spec.azure_file.secret_name))
    keys = {Key(key.namespace or spec.claim_ref.namespace, key.name) for key in keys if key.name}
    return keys - {BACKUP_SECRET}


def _containers(spec: core_v1.PodSpec) -> Iterator[core_v1.Container | core_v1.EphemeralContainer]:
    yield from spec.init_containers
    yield from spec.containers
    yield from spec.ephemeral_containers


def _config_names(pod: core_v1.Pod, kind: str) -> set[str]:
    """Return the names of the objects behind a pod's variables and files, which may be copies."""
    sources = {use.source for use in config_uses(pod.spec) if use.source.startswith(kind)}
    return {name for config in pod_configs(pod) for source in sources for name in config.names(source)}


def _mount_credentials(volume: core_v1.Volume) -> Iterator[core_v1.LocalObjectReference]:
    sources = (
        volume.cephfs,
        volume.cinder,
        volume.flex_volume,
        volume.iscsi,
        volume.rbd,
        volume.scale_io,
        volume.storageos,
    )
    yield from (source.secret_ref for source in sources if source and source.secret_ref)
    if volume.csi and volume.csi.node_publish_secret_ref:
        yield volume.csi.node_publish_secret_ref


def _persistent_mount_credentials(
    spec: core_v1.PersistentVolumeSpec,
) -> Iterator[core_v1.SecretReference | core_v1.ObjectReference]:
    sources = (
        spec.cephfs,
        spec.cinder,
        spec.flex_volume,
        spec.iscsi,
        spec.rbd,
        spec.scale_io,
        spec.storageos,
    )
    yield from (source.secret_ref for source in sources if source and source.secret_ref)
    if csi := spec.csi:
        references = (csi.node_stage_secret_ref, csi.node_publish_secret_ref, csi.node_expand_secret_ref)
        yield from (reference for reference in references if reference)
