"""Releases the promises that standby nodes have given to a primary that booted without the server.

A promise shows that the primary was running at some time before the report. A proof that its pods have
stopped, such as a taint, may be older than that. The controller therefore releases a promise only while it
has no such proof, so that any later proof is newer than the boot. Otherwise, the owner decides.
"""

from edgekube.server.controllers.volumes.local_volumes.state import VolumeState


def reported_promises(state: VolumeState) -> tuple[str, ...]:
    """Return the promises of all nodes. A promise outlasts the epoch in which it was given."""
    return tuple(sorted({each.promise for each in state.volume.status.nodes if each.promise}))


def promises_to_release(state: VolumeState) -> tuple[str, ...]:
    """Return the new `spec.releasedPromises`. An entry stays until no node reports that promise."""
    spec = state.spec
    is_leaving = spec.handover or (spec.transition and spec.transition.from_node != state.primary)
    may_be_fenced = spec.fencing and not spec.fencing.has_unfenced_pods and not state.is_online(state.primary)
    if is_leaving or may_be_fenced or state.is_written_off(state.primary):
        return spec.released_promises
    return reported_promises(state)


def has_binding_promise(state: VolumeState, node: str) -> bool:
    """Return whether a node refuses to become the primary."""
    promises = (each.promise for each in state.volume.status.nodes if each.node == node and each.promise)
    return any(each not in state.spec.released_promises for each in promises)
