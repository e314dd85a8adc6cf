"""Generates warnings for storage kinds, StatefulSets, Nodes, ServiceAccounts and RuntimeClasses."""

from collections.abc import Iterator

from edgekube.api.edge.volume_settings import PROVISIONERS, annotation_mistakes, parameter_mistakes
from edgekube.api.helpers import mount_options
from edgekube.api.helpers.annotations import (
    MOUNT_OPTIONS_ANNOTATION,
    MOUNTABLE_SECRETS_ANNOTATION,
    annotations_of,
)
from edgekube.api.warnings import pods
from edgekube.api.warnings.addresses import network
from edgekube.api.warnings.data_sources import dropped_source
from edgekube.api.warnings.fractional_bytes import fractions
from edgekube.api.warnings.node_labels import LABELS, in_terms
from edgekube.lib.json_types import JsonObject

DEPRECATED_VOLUME_ANNOTATIONS = {
    "volume.beta.kubernetes.io/storage-class": (
        'deprecated since v1.8; use "storageClassName" attribute instead'
    ),
    MOUNT_OPTIONS_ANNOTATION: 'deprecated since v1.31; use "mountOptions" attribute instead',
}
GROUP_ANNOTATION = "pv.beta.kubernetes.io/gid"
"""The kubelet adds this group to the pods that use a PersistentVolume. The agent does not."""


def volume(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a PersistentVolume."""
    spec = tree.get("spec", {})
    annotations = annotations_of(tree)
    for name, message in DEPRECATED_VOLUME_ANNOTATIONS.items():
        if name in annotations:
            yield f"metadata.annotations[{name}]: {message}"
    if spec.get("persistentVolumeReclaimPolicy") == "Recycle":
        yield (
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. "
            "Instead, the recommended approach is to use dynamic provisioning."
        )
    required = (spec.get("nodeAffinity") or {}).get("required") or {}
    yield from in_terms(
        required.get("nodeSelectorTerms") or (), "spec.nodeAffinity.required.nodeSelectorTerms[{}]"
    )
    yield from pods.removed_volume_types(spec, "spec")
    yield from _ignored_mount_options(spec, annotations)
    if GROUP_ANNOTATION in annotations:
        yield (
            f"metadata.annotations[{GROUP_ANNOTATION}]: has no effect. Add the group to "
            "securityContext.supplementalGroups of the pods"
        )


def _ignored_mount_options(spec: JsonObject, annotations: JsonObject) -> Iterator[str]:
    """Yield a warning for the mount options that a directory or a raw block device cannot have."""
    options = mount_options.split_options(
        mount_options.effective_options(annotations, spec.get("mountOptions") or ())
    )
    if spec.get("volumeMode") == "Block":
        ignored = list(options)
        remedy = "A volume with volumeMode Block is not mounted"
    elif "local" in spec or "hostPath" in spec:
        known = mount_options.DEFAULTS.union(mount_options.RESTRICTIONS)
        ignored = [name for name in options if name not in known]
        remedy = "Set them for the whole disk in /etc/fstab"
    else:
        return
    if ignored:
        is_annotated = MOUNT_OPTIONS_ANNOTATION in annotations
        path = f"metadata.annotations[{MOUNT_OPTIONS_ANNOTATION}]" if is_annotated else "spec.mountOptions"
        yield f"{path}: these options have no effect on this volume: {', '.join(ignored)}. {remedy}"


def claim(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a PersistentVolumeClaim."""
    yield from annotation_mistakes(annotations_of(tree))
    yield from fractions(tree.get("spec", {}).get("resources"), "spec.resources", ("storage",))


def stateful_set(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a StatefulSet."""
    spec = tree.get("spec", {})
    yield from pods.template_at("spec", "template")(tree)
    for index, template in enumerate(spec.get("volumeClaimTemplates") or ()):
        path = f"spec.volumeClaimTemplates[{index}].spec"
        yield from fractions(template.get("spec", {}).get("resources"), f"{path}.resources", ("storage",))
        yield from dropped_source(template.get("spec", {}), path)
        yield from annotation_mistakes(annotations_of(template))
    if (spec.get("revisionHistoryLimit") or 0) < 0:
        yield (
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value "
            ">= 0 is recommended"
        )


def account(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a ServiceAccount."""
    if MOUNTABLE_SECRETS_ANNOTATION in annotations_of(tree):
        yield (
            f"metadata.annotations[{MOUNTABLE_SECRETS_ANNOTATION}]: deprecated in v1.32+; prefer "
            "separate namespaces to isolate access to mounted secrets"
        )


def node(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a Node."""
    spec = tree.get("spec", {})
    if spec.get("externalID"):
        yield "spec.externalID: this field is deprecated, and is unused by Kubernetes"
    for index, entry in enumerate(spec.get("podCIDRs") or ()):
        yield from network(f"spec.podCIDRs[{index}]", entry)


def storage_class(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a StorageClass."""
    if tree.get("provisioner") in PROVISIONERS:
        yield from parameter_mistakes(tree.get("parameters") or {})
    for number, term in enumerate(tree.get("allowedTopologies") or ()):
        for index, entry in enumerate(term.get("matchLabelExpressions") or ()):
            if entry.get("key") in LABELS:
                path = f"allowedTopologies[{number}].matchLabelExpressions[{index}].key"
                yield f"{path}: {entry['key']} is {LABELS[entry['key']]}"


def runtime_class(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a RuntimeClass."""
    for key in (tree.get("scheduling") or {}).get("nodeSelector") or ():
        if key in LABELS:
            yield f"scheduling.nodeSelector: {LABELS[key]}"
