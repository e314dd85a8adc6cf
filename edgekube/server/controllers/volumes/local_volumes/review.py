"""Compares a restored LocalVolume with the nodes' disks. The functions in this module do no I/O.

While `spec.review` is set, nodes start no container with the volume and change none of its data. The review
ends by itself if all holders have reported, and none contradicts the record. Otherwise, the owner selects the
data with the request UseData. A report never makes a node the primary.

A *holder* is a node that the record, the replaced store, an inventory or one of the record's nodes names. A
primary sends the copies itself, so even an outdated one names each node to which it can have failed over.
Only the replaced store names a node on which the owner has recovered the volume without its primary. If that
store is lost, every node that may run the pod is therefore a holder until it has reported. A standby
that has lost its data too cannot show that it never took over, so the owner must then confirm the record.
"""

from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    RequestResult,
    VolumePlacement,
    VolumeRequest,
    VolumeReview,
    VolumeSource,
    VolumeTransition,
    missed_backup_of,
    placement_of,
)
from edgekube.api.edge.volume_inventories import HeldData, Holding, describe_data
from edgekube.server.controllers.volumes.inventories import DiskReports
from edgekube.server.controllers.volumes.local_volumes.failover import proof_instructions
from edgekube.server.controllers.volumes.local_volumes.fencing import have_pods_stopped
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    primary_name,
    standby_names,
)
from edgekube.server.controllers.volumes.local_volumes.triggers import (
    has_ended,
    plan_request,
    refuse,
    stop_pods,
)
from edgekube.server.controllers.volumes.local_volumes.users import permission_refusal

MAX_NAMED_NODES = 4


def with_review(new: LocalVolume, disks: DiskReports) -> LocalVolume:
    """Return a new LocalVolume, with a review if other data of the volume may already exist."""
    (primary,) = new.spec.placements
    spec = new.spec
    if disks.selected and disks.selected.data.volume == new.metadata.name:
        request = VolumeRequest(id="selected", action="UseData", node=disks.selected.node)
        spec = replace(spec, review=VolumeReview(), request=request)
    elif disks.is_collecting or any(each.node != primary.node for each in disks.held):
        spec = replace(spec, review=VolumeReview())
    return replace(new, spec=spec)


def plan_review(state: VolumeState) -> Plan | None:
    """Advance a review or the request UseData. Return None if the volume has neither."""
    spec = state.spec
    request = spec.request
    selection = request if request and request.action == "UseData" else None
    if spec.review is None and (selection is None or spec.transition):
        return None
    if request and has_ended(state, request.id):
        return Plan(spec=replace(spec, request=None, handover=""), message=state.volume.status.message)
    if selection:
        return _use_data(state, selection)
    planned = _compare(state, spec.review or VolumeReview())
    if request is None or planned.spec.review is None or state.disks.is_collecting:
        return planned
    return _other_request(state, request, waiting=planned)


def _other_request(state: VolumeState, request: VolumeRequest, *, waiting: Plan) -> Plan:
    review = waiting.spec.review
    if review and not review.suggested_node and request.action in {"Restore", "Import", "StartEmpty"}:
        # No node has data to select, so this request is the owner's decision.
        requested = _refuse_second_writer(state, request) or plan_request(state, request)
        if requested.spec.epoch != state.spec.epoch:
            return Plan(spec=replace(requested.spec, review=None))
        return requested
    return refuse(state, request.id, message=f"{waiting.message} Run `edgekube volume use-data` first.")


def _refuse_second_writer(state: VolumeState, request: VolumeRequest) -> Plan | None:
    """Require the proof of a failover for each offline node that is known to have become the primary."""
    for node, data in _held(state):
        is_later_primary = node != state.primary and data.is_live and data.epoch >= state.spec.epoch
        is_connected = state.is_online(node) and node not in state.disks.awaited
        if is_later_primary and not (is_connected or state.is_written_off(node)):
            return refuse(state, request.id, message=proof_instructions(node))
    return None


def _compare(state: VolumeState, review: VolumeReview) -> Plan:
    if state.disks.is_collecting:
        return Plan(spec=replace(state.spec, handover=""), message=state.volume.status.message)
    held = [each for each in _held(state) if not _is_given_up(state, each.node)]
    unreachable = sorted(_unreachable(state, review))
    conflicts = list(_conflicts(state, review, held=held))
    departed = _departed_siblings(state, held)
    conflicts += (
        f"{node} has taken over the claim {claim} of the same pod." for node, claim in departed.items()
    )
    if not (unreachable or conflicts):
        return Plan(spec=_confirmed_spec(state, review, held=held))
    facts = [f"The restored record has version {state.spec.epoch} on {state.primary}."]
    if unreachable:
        facts.append(f"The data on {', '.join(unreachable[:MAX_NAMED_NODES])} is unknown.")
    reachable = (
        each.node
        for each in (*state.disks.forgotten, *sorted(held, key=lambda each: each.node not in departed))
        if each.node not in unreachable and each.data.is_usable
    )
    review = replace(
        review, finding="Unreachable" if unreachable else "Conflict", suggested_node=next(reachable, "")
    )
    message = " ".join(facts + conflicts[:MAX_NAMED_NODES])
    return Plan(spec=replace(state.spec, review=review, handover=""), message=message)


def _held(state: VolumeState) -> list[Holding]:
    """Return the data in directories that have the volume's name, which is the same on all nodes."""
    name = PurePosixPath(state.spec.placements[0].path).name
    return [each for each in state.disks.held if each.data.directory_name == name]


def _data_on(node: str, held: Iterable[Holding]) -> HeldData | None:
    return next((each.data for each in held if each.node == node), None)


def _is_given_up(state: VolumeState, node: str) -> bool:
    """Return whether the owner has written a node off. An unknown one may have joined after the snapshot."""
    return state.is_written_off(node) and bool(node in state.nodes or placement_of(state.volume, node))


def _named_nodes(state: VolumeState, review: VolumeReview) -> set[str]:
    """Return the holders that are named by something other than their own report."""
    placed = {each.node for each in state.spec.placements}
    trusted = {state.primary, *standby_names(state.volume)}
    return placed.union(review.nodes, *(each.data.peers for each in _held(state) if each.node in trusted))


def _unreachable(state: VolumeState, review: VolumeReview) -> set[str]:
    disks = state.disks
    held = _held(state)
    listed = {each.node for each in held}
    holders = _named_nodes(state, review) | listed
    holders.update(node for node in disks.unknown if not permission_refusal(state, node))
    own = _data_on(state.primary, held)
    if own and (set(own.peers) & state.nodes.keys()) - listed - disks.awaited:
        # A standby has no data, although the primary still names it. The volume may have moved on from there.
        holders |= disks.awaited
    unknown = disks.awaited.union(
        disks.truncated - listed,
        holders - state.nodes.keys(),
        (each.node for each in held if each.data.is_unreadable),
    )
    return {node for node in holders & unknown if not _is_given_up(state, node)}


def _conflicts(state: VolumeState, review: VolumeReview, *, held: list[Holding]) -> Iterator[str]:
    """Yield a sentence for each sign that the record's data is not the newest."""
    for node, data in state.disks.forgotten:
        yield f"{node} reports data of a later claim with the same name, in the volume {data.volume}."
    own = _data_on(state.primary, held)
    for each in held:
        if each.node != state.primary and _may_be_newer(state, each, own=own):
            yield f"{each.node} reports {describe_data(each.data)}."
    if any(each.data.is_usable for each in held) and review.epoch > max(
        state.spec.epoch, *(each.data.newest_epoch for each in held)
    ):
        yield f"Before the restore, the volume had version {review.epoch}, which no node reports."
    if review.is_store_lost and own and own.is_live:
        for node in sorted(set(own.peers) - {review.former_server} - _unreachable(state, review)):
            if _data_on(node, held) is None:
                yield f"The volume may have failed over to {node}, whose changes would be lost."


def _departed_siblings(state: VolumeState, held: list[Holding]) -> dict[str, str]:
    """Return the claims whose move or failover this volume has yet to follow, by their new node.

    If the volume continued on its primary, it would replace the copy that matches their data.
    """
    own = _data_on(state.primary, held)
    if own is None or not own.is_live or state.spec.transition or state.spec.is_ephemeral:
        return {}
    copies = {each.node for each in held if each.data.copy_epoch >= own.epoch} - {state.primary}
    departed = {}
    for sibling in state.lasting_siblings:
        later = (
            node
            for node, data in state.sibling_data
            if data.volume == sibling.metadata.name and data.is_live and data.epoch >= sibling.spec.epoch
        )
        if (node := next(later, primary_name(sibling))) in copies:
            departed[node] = sibling.spec.claim_name
    return departed


def _may_be_newer(state: VolumeState, other: Holding, *, own: HeldData | None) -> bool:
    """Compare another node's data with the record. A high epoch on the primary cannot overrule that node."""
    recorded = state.spec.epoch
    data = other.data
    if data.is_live and (data.epoch >= recorded or not data.epoch):
        return True
    if own and own.is_live and own.epoch >= recorded:
        return data.newest_epoch > recorded and data.copy_epoch != own.epoch
    # A failover would use the recorded standby, although another node has replaced it.
    is_replacement = data.copy_epoch == recorded and placement_of(state.volume, other.node) is None
    return data.newest_epoch > recorded or is_replacement


def _confirmed_spec(state: VolumeState, review: VolumeReview, *, held: list[Holding]) -> LocalVolumeSpec:
    """End the review. Later standbys become Retired, so that their copies are released in the normal way."""
    spec = state.spec
    added = _named_nodes(state, review) - {each.node for each in spec.placements}
    paths = {each.node: each.data.path for each in held if each.node in added}
    retired = (VolumePlacement(node=node, path=path, role="Retired") for node, path in paths.items())
    spec = replace(spec, review=None, handover="", placements=(*spec.placements, *retired))
    own = _data_on(state.primary, held)
    if own and own.is_live and own.epoch >= spec.epoch:
        # A transition in the snapshot has completed since, so it must not be reverted.
        return replace(spec, source=None)
    return spec


def _use_data(state: VolumeState, request: VolumeRequest) -> Plan:
    """Start a new epoch with the data on the node that the owner has named."""
    target = request.node
    data = _data_on(target, _held(state))
    if data is None or not data.is_usable or target in state.disks.awaited:
        return refuse(state, request.id, message=f"Node {target} has not reported usable data of the volume.")
    if refused := _refuse_second_writer(state, request):
        return refused
    if target != state.primary:
        if refusal := permission_refusal(state, target) if state.is_online(target) else "is not Ready":
            return refuse(state, request.id, message=f"Node {target} {refusal}.")
        if not (state.is_online(state.primary) or have_pods_stopped(state)):
            return refuse(state, request.id, message=proof_instructions(state.primary))
        if stopping := stop_pods(state, request.id):
            return stopping
    # A Retired node keeps its data. It becomes a standby again only when the new primary is healthy.
    others = (replace(each, role="Retired") for each in state.spec.placements if each.node != target)
    is_copy = not data.is_live and data.copy_epoch >= data.epoch
    # The command warns about a missed restore only if the primary has reported it.
    existing = VolumeSource(
        type="Existing", epoch=data.epoch, skips_restore=bool(missed_backup_of(state.volume))
    )
    spec = replace(
        state.spec,
        review=None,
        handover="",
        epoch=state.next_epoch,
        placements=(VolumePlacement(node=target, path=data.path, role="Primary"), *others),
        source=VolumeSource(type="Standby") if is_copy else existing,
        # A failure must not return to the recorded primary, whose data the owner has rejected.
        transition=VolumeTransition(
            id=request.id,
            action="UseData",
            from_node=target,
            from_epoch=data.newest_epoch,
            to_node=target,
            is_requested=True,
        ),
    )
    return Plan(spec=spec, result=RequestResult(id=request.id, state="Running"))
