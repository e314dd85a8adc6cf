"""Find out why a claim is not bound to the volume that was meant for it. This module does no I/O."""

from collections.abc import Iterator, Sequence

from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, storage_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.problems import Problem


def binding_failure(
    claim: Claim,
    volumes: Lister[Volume],
    *,
    classes: Lister[storage_v1.StorageClass],
    nodes: Sequence[core_v1.Node] = (),
) -> Problem | None:
    """Return why the closest volume is rejected, or None if one fits or none was meant for the claim.

    Args:
        nodes: The nodes that can run the claim's pod. Without any, the location of a volume is not checked.
    """
    storage_class = classes.get(Key("", rules.storage_class_name(claim)))
    is_dynamic = storage_class is not None and storage_class.provisioner != rules.NO_PROVISIONER
    candidates = [each for each in volumes if _may_be_meant(each, claim, is_dynamic=is_dynamic)]

    def distance(volume: Volume) -> tuple[bool, bool, bool, int, str]:
        count = len(list(_obstacles(volume, claim, nodes=nodes)))
        is_bound = volume.status.phase == "Bound"
        return count > 0, claim_of(volume) != key_of(claim), is_bound, count, volume.metadata.name

    volume = min(candidates, key=distance, default=None)
    if volume is None or not (obstacles := " ".join(_obstacles(volume, claim, nodes=nodes))):
        return None
    name = volume.metadata.name
    message = f'The claim "{claim.metadata.name}" cannot use the PersistentVolume "{name}". {obstacles}'
    # The remedy for a released volume must not hand the data of one namespace to another.
    if volume.status.phase != "Released" or claim_of(volume).namespace != claim.metadata.namespace:
        return Problem(reason="VolumeMismatch", message=message)
    return Problem(
        reason="VolumeReleased",
        message=message,
        values={"volume": name},
        variant="SameName" if claim_of(volume) == key_of(claim) else "",
    )


def claim_of(volume: Volume) -> Key:
    """Return the claim that a volume's claimRef names, or an empty key."""
    ref = volume.spec.claim_ref
    return Key(ref.namespace, ref.name) if ref else Key("", "")


def is_made_to_measure(volume: Volume, claim: Claim) -> bool:
    """Return whether a free volume offers exactly the requested size, and the requested modes."""
    has_size = rules.capacity_bytes(volume) == rules.requested_bytes(claim)
    return has_size and not volume.spec.claim_ref and not rules.mismatch(volume, claim)


def _may_be_meant(volume: Volume, claim: Claim, *, is_dynamic: bool) -> bool:
    if claim.spec.volume_name:
        return claim.spec.volume_name == volume.metadata.name
    if rules.PROVISIONED_BY in volume.metadata.annotations:
        return False
    if claim_of(volume) == key_of(claim) or is_made_to_measure(volume, claim):
        return True
    if is_dynamic and not claim.spec.selector:
        return False
    names = {rules.storage_class_name(volume), rules.storage_class_name(claim)}
    return len(names) == 1 or ("" in names and not volume.spec.claim_ref)


def _obstacles(volume: Volume, claim: Claim, *, nodes: Sequence[core_v1.Node]) -> Iterator[str]:
    yield from rules.obstacles(volume, claim)
    if nodes and not any(rules.is_usable_on_node(volume, n.metadata.name, n.metadata.labels) for n in nodes):
        yield "Its nodeAffinity matches no node that can run the pod."
