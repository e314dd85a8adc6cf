"""Builds the pod and the PersistentVolumeClaims for each ordinal of a StatefulSet."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.controller_revisions import REVISION_LABEL

POD_NAME = "statefulset.kubernetes.io/pod-name"
POD_INDEX = "apps.kubernetes.io/pod-index"
RETAIN = "Retain"


def start_ordinal(owner: apps_v1.StatefulSet) -> int:
    """Return a StatefulSet's first ordinal, which is `spec.ordinals.start` or 0."""
    return (owner.spec.ordinals.start or 0) if owner.spec.ordinals else 0


def pod_name(owner: apps_v1.StatefulSet, ordinal: int) -> str:
    """Return the name of a StatefulSet's pod, which is `<set>-<ordinal>`."""
    return f"{owner.metadata.name}-{ordinal}"


def ordinal_of(owner: apps_v1.StatefulSet, pod: core_v1.Pod) -> int:
    """Return the ordinal in a pod's name, or -1 if the name is not `<set>-<ordinal>`."""
    parent, _, number = pod.metadata.name.rpartition("-")
    if parent != owner.metadata.name or not number.isdecimal() or str(int(number)) != number:
        return -1
    return int(number)


def new_pod(
    owner: apps_v1.StatefulSet, ordinal: int, revision: str, template: core_v1.PodTemplateSpec
) -> core_v1.Pod:
    """Build a StatefulSet's pod for one ordinal.

    Args:
        owner: The StatefulSet.
        ordinal: The pod's ordinal.
        revision: The name of the ControllerRevision to label the pod with.
        template: The pod template that this revision records.
    """
    meta = template.metadata or meta_v1.ObjectMeta()
    spec = template.spec
    name = pod_name(owner, ordinal)
    claims = {template.metadata.name for template in owner.spec.volume_claim_templates}
    volumes = (
        *(volume for volume in spec.volumes if volume.name not in claims),
        *(_volume(owner, template, ordinal) for template in owner.spec.volume_claim_templates),
    )
    identity = {POD_NAME: name, POD_INDEX: str(ordinal), REVISION_LABEL: revision}
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=name,
            namespace=owner.metadata.namespace,
            labels={**meta.labels, **identity},
            annotations=meta.annotations,
            finalizers=meta.finalizers,
            owner_references=(controller_reference(owner),),
        ),
        spec=msgspec.structs.replace(spec, hostname=name, subdomain=owner.spec.service_name, volumes=volumes),
    )


def _volume(
    owner: apps_v1.StatefulSet, template: core_v1.PersistentVolumeClaim, ordinal: int
) -> core_v1.Volume:
    source = core_v1.PersistentVolumeClaimVolumeSource(claim_name=claim_name(owner, template, ordinal))
    return core_v1.Volume(name=template.metadata.name, persistent_volume_claim=source)


def claim_name(owner: apps_v1.StatefulSet, template: core_v1.PersistentVolumeClaim, ordinal: int) -> str:
    """Return the name of a StatefulSet pod's claim, which is `<template>-<set>-<ordinal>`.

    Args:
        owner: The StatefulSet.
        template: One of its `volumeClaimTemplates`.
        ordinal: The pod's ordinal.
    """
    return f"{template.metadata.name}-{owner.metadata.name}-{ordinal}"


def claims_for_ordinal(owner: apps_v1.StatefulSet, ordinal: int) -> Sequence[core_v1.PersistentVolumeClaim]:
    """Build the claims for the pod with this ordinal from the `volumeClaimTemplates`."""
    claims = []
    for template in owner.spec.volume_claim_templates:
        meta = meta_v1.ObjectMeta(
            name=claim_name(owner, template, ordinal),
            namespace=owner.metadata.namespace,
            labels={**template.metadata.labels, **owner.spec.selector.match_labels},
            annotations=template.metadata.annotations,
        )
        claims.append(core_v1.PersistentVolumeClaim(metadata=meta, spec=template.spec))
    return claims


def claim_owners(
    owner: apps_v1.StatefulSet,
    claim: core_v1.PersistentVolumeClaim,
    pod: core_v1.Pod | None,
    *,
    condemned: bool,
) -> tuple[meta_v1.OwnerReference, ...]:
    """Return the owner references that a claim needs under the retention policy (KEP-1847).

    Args:
        owner: The StatefulSet, which sets `persistentVolumeClaimRetentionPolicy`.
        claim: One of its claims. References to unrelated owners are preserved.
        pod: The pod that uses the claim, or None if it does not exist yet.
        condemned: Whether the pod is being removed by a scale-down.
    """
    policy = owner.spec.persistent_volume_claim_retention_policy
    deleted = (policy.when_deleted if policy else "") or RETAIN
    scaled = (policy.when_scaled if policy else "") or RETAIN
    others = tuple(
        reference
        for reference in claim.metadata.owner_references
        if not (
            reference.uid == owner.metadata.uid
            or (
                reference.kind == "Pod"
                and reference.api_version == "v1"
                and _is_member_name(owner, reference.name)
            )
        )
    )
    if any(reference.controller for reference in others):
        # An object can have only one controller, and that controller decides when the claim is deleted.
        return others
    if condemned and scaled != RETAIN:
        # The pod becomes the owner, so the garbage collector deletes the claim together with it.
        return (*others, controller_reference(pod)) if pod is not None else claim.metadata.owner_references
    return others if deleted == RETAIN else (*others, controller_reference(owner))


def _is_member_name(owner: apps_v1.StatefulSet, name: str) -> bool:
    parent, _, number = name.rpartition("-")
    return parent == owner.metadata.name and number.isdecimal()


def pods_by_ordinal(owner: apps_v1.StatefulSet, pods: Iterable[core_v1.Pod]) -> Mapping[int, core_v1.Pod]:
    """Return a StatefulSet's pods keyed by ordinal, lowest first."""
    found = {ordinal_of(owner, pod): pod for pod in pods}
    return {ordinal: found[ordinal] for ordinal in sorted(found) if ordinal >= 0}
