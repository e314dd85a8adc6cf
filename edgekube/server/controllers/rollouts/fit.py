"""Decides where the next version of a pod may run, with the scheduler's own filters.

The functions in this module do no I/O.
"""

import dataclasses
from collections.abc import Sequence

from msgspec.structs import replace

from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.steps import can_succeed, node_message
from edgekube.server.controllers.rollouts.workload import Destination, Fit
from edgekube.server.scheduler.node_info import Storage, pod_requests
from edgekube.server.scheduler.placement import CLOSING_FILTERS, Placement, tolerating_closure

_SPREAD = ("PodTopologySpread",)
"""Exchanging two pods on one node changes no skew, so this filter prevents no overlap or rollback."""


def find_fits(
    pairs: Sequence[tuple[core_v1.Pod, core_v1.Pod]], placement: Placement, *, ending: Sequence[core_v1.Pod]
) -> list[Fit]:
    """Decide where several new pods may run, so that no two of them get the same room.

    Args:
        pairs: Each old pod and its next version, in the order of their replacement.
        placement: The scheduler's view.
        ending: The pods that terminate before any new pod starts.
    """
    fits = []
    placement = placement.without(ending)
    for old, new in pairs:
        fit = _apply_filters(old, new, placement=placement, is_going_back=False)
        if node := fit.next_node(old):
            placement = placement.without([old]).with_pod(new, node)
        fits.append(fit)
    return fits


def find_fit(old: core_v1.Pod, new: core_v1.Pod, *, placement: Placement, is_going_back: bool) -> Fit:
    """Decide where a new pod may run instead of an old one.

    Args:
        old: A pod that is bound to a node.
        new: Its next version, as admission would store it.
        placement: The scheduler's view, which includes `old`.
        is_going_back: Whether `new` is the version that the node ran before a bad one.
    """
    if not (is_going_back or new.spec.node_name or placement.has_scheduler(new)):
        return nowhere(
            old,
            f"names the scheduler {new.spec.scheduler_name}, which has placed no running pod. "
            "If the name is correct, first start any pod with that scheduler",
        )
    return _apply_filters(old, new, placement=placement, is_going_back=is_going_back)


def _apply_filters(old: core_v1.Pod, new: core_v1.Pod, *, placement: Placement, is_going_back: bool) -> Fit:
    node = old.spec.node_name
    # Ephemeral volumes are provisioned only after their pod exists.
    probe = replace(
        new, spec=replace(new.spec, volumes=tuple(each for each in new.spec.volumes if not each.ephemeral))
    )
    if new.spec.node_name:
        # As in Kubernetes, a template that names its node overrides a cordon.
        probe = tolerating_closure(probe)
    vacated = placement.without([old])
    refusal = vacated.refusal(probe, node)
    is_closed = refusal is not None and refusal.plugin in CLOSING_FILTERS
    local = tolerating_closure(probe) if is_going_back else probe
    if is_going_back:
        refusal = vacated.refusal(local, node, ignoring=_SPREAD)
    if refusal is None:
        requests = pod_requests(old.spec)
        return Fit(
            destination=Destination.RETURN if is_closed else Destination.SAME_NODE,
            allows_successor=can_succeed(old, new)
            and placement.schedules(new)
            and not _has_exclusive_mount(new, placement.snapshot.storage),
            may_overlap=placement.refusal(local, node, ignoring=_SPREAD) is None,
            needs_room=any(amount > requests.get(name, 0) for name, amount in pod_requests(new.spec).items()),
        )
    refused = dataclasses.replace(
        nowhere(old, f"cannot be scheduled: {refusal.message}"),
        may_download=set(new.spec.image_pull_secrets) <= set(old.spec.image_pull_secrets),
    )
    own = vacated.refusal(old, node)
    if is_closed and not is_going_back and own is not None and own.plugin in CLOSING_FILTERS:
        return dataclasses.replace(refused, destination=Destination.CLOSED, node=vacated.best_node(probe))
    if other := vacated.best_node(probe):
        return Fit(
            destination=Destination.ELSEWHERE, node=other, needs_room=True, may_download=refused.may_download
        )
    return refused


def nowhere(old: core_v1.Pod, reason: str) -> Fit:
    """Return the result that keeps a pod. `reason` continues a sentence about its next version."""
    message = node_message(f"Pod {old.metadata.name} is kept. Its next version {reason}.")
    return Fit(destination=Destination.NOWHERE, message=message)


def _has_exclusive_mount(pod: core_v1.Pod, storage: Storage) -> bool:
    """Return whether a CSI driver may refuse to mount a volume for a successor while the old pod has it."""
    claims = filter(None, (storage.claims.get(key) for key, _ in pod_claims(pod)))
    volumes = (
        storage.volumes.get(each.spec.volume_name)
        for each in claims
        if "ReadWriteOncePod" in each.spec.access_modes
    )
    return any(volume is not None and volume.spec.csi is not None for volume in volumes)
