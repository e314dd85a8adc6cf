"""Selects the nodes that keep copies of a volume, and releases the copies that are no longer needed."""

from collections.abc import Collection, Mapping
from itertools import islice
from pathlib import PurePosixPath

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolumeSpec, VolumePlacement, VolumeRole, report_of
from edgekube.api.edge.volume_settings import PATH_PARAMETERS
from edgekube.api.types import core_v1
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts.workload import without_successors
from edgekube.server.controllers.volumes.local_path_provisioner import storage_directory
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    copy_on,
    primary_name,
    standby_names,
)
from edgekube.server.controllers.volumes.local_volumes.users import known_users, permission_refusal
from edgekube.server.scheduler.placement import recovered
from edgekube.server.scheduler.plugins import FILTERS

REPLACE_OFFLINE_SECONDS = 600.0
"""The time after which an offline standby is replaced. A reboot must not cause a full copy."""
SHARED_LABELS = ("topology.kubernetes.io/zone", "kubernetes.io/arch")
"""The labels that a standby shares with the primary. Images and database files depend on the architecture."""
MAX_DIRECTORY_LENGTH = 512
_UNRELATED_TO_NEIGHBORS = {each.name for each in FILTERS} - {"InterPodAffinity"}


def with_roles(state: VolumeState, roles: Mapping[str, VolumeRole]) -> LocalVolumeSpec:
    """Return the volume's spec with new roles for some nodes. A node keeps its path."""
    placements = {each.node: each for each in state.spec.placements}
    name = PurePosixPath(state.spec.placements[0].path).name
    for node, role in roles.items():
        if node in placements:
            placements[node] = replace(placements[node], role=role)
        else:
            path = PurePosixPath(storage_directory(state.storage_class, state.nodes[node]), name)
            placements[node] = VolumePlacement(node=node, path=str(path), role=role)
    return replace(state.spec, placements=tuple(placements.values()))


def target_refusal(state: VolumeState, name: str) -> str:
    """Return why a node cannot take the volume and its pods now, such as "is cordoned", or "" if it can."""
    return _copy_refusal(state, name) or _room_refusal(state, name)


def _copy_refusal(state: VolumeState, name: str) -> str:
    """Return why a node must not receive the data. A node that is only busy still protects it."""
    if not state.is_online(name):
        return "is not Ready" if name in state.nodes else "does not exist"
    node = state.nodes[name]
    if node.spec.unschedulable:
        return "is cordoned"
    return _configuration_refusal(state, node) or _neighbor_refusal(state, name)


def _replicas(state: VolumeState) -> list[core_v1.Pod]:
    """Return the pods that would run on a new primary."""
    replicas = without_successors(state.pods)
    return list(filter(is_active, replicas)) or replicas or list(state.next_pods)


def _neighbor_refusal(state: VolumeState, name: str) -> str:
    """Return why a required affinity to other pods excludes a node."""
    return _room_refusal(state, name, ignoring=_UNRELATED_TO_NEIGHBORS)


def _room_refusal(state: VolumeState, name: str, *, ignoring: Collection[str] = ()) -> str:
    placement = state.placement.without(state.pods)
    # A pod may require another pod of the same volume as its neighbor.
    for pod in sorted(
        _replicas(state), key=lambda pod: bool(pod.spec.affinity and pod.spec.affinity.pod_affinity)
    ):
        moved = _after_move(state, pod)
        if refusal := placement.refusal(moved, name, ignoring=ignoring):
            return f"cannot run the pod now ({refusal.message})"
        placement = placement.with_pod(moved, name)
    return ""


def _after_move(state: VolumeState, pod: core_v1.Pod) -> core_v1.Pod:
    """Return a pod without its node, and without the volumes that would move with it."""
    moving = {each.spec.claim_name for each in (state.volume, *state.siblings)}
    volumes = tuple(
        each
        for each in pod.spec.volumes
        if each.persistent_volume_claim and each.persistent_volume_claim.claim_name not in moving
    )
    return replace(pod, spec=replace(pod.spec, node_name="", volumes=volumes))


def _configuration_refusal(state: VolumeState, node: core_v1.Node) -> str:
    if forbidden := permission_refusal(state, node.metadata.name):
        return forbidden
    # The scheduler ignores handlers, as in Kubernetes. A node reports none while its runtime is down.
    handlers = {each.name for each in node.status.runtime_handlers}
    for pod in state.pods or state.next_pods:
        handler = state.runtime_handlers.get(pod.spec.runtime_class_name or "")
        if handler and handlers and handler not in handlers:
            return f"cannot run the pod (it lacks the runtime handler {handler})"
        if refusal := state.placement.lasting_refusal(_after_move(state, pod), node):
            return f"cannot run the pod ({refusal.message})"
    # A node sets its own directory. An invalid one would make every update of the LocalVolume fail.
    directory = storage_directory(state.storage_class, node)
    is_valid = directory.startswith("/") and directory.isprintable() and ".." not in directory.split("/")
    return "" if is_valid and len(directory) <= MAX_DIRECTORY_LENGTH else "has an invalid storage directory"


def _label_refusal(state: VolumeState, name: str) -> str:
    labels = state.nodes[name].metadata.labels
    primary = state.nodes.get(state.primary)
    for label in SHARED_LABELS:
        if primary and primary.metadata.labels.get(label) != labels.get(label):
            return f"has another value of the label {label}"
    return ""


def _candidate_refusal(state: VolumeState, name: str) -> str:
    return _copy_refusal(state, name) or _label_refusal(state, name) or _room_refusal(state, name)


def candidates(state: VolumeState) -> list[str]:
    """Return the nodes that could take the volume now, with the best one first."""
    if not known_users(state):
        return []
    # The labels exclude most nodes of a fleet, and are much cheaper to check than the scheduler's filters.
    nearby = (name for name in state.nodes if name != state.primary and not _label_refusal(state, name))
    return _ranked(state, {name for name in nearby if not target_refusal(state, name)})


def shortage_reason(state: VolumeState) -> str:
    """Explain why there are too few candidates, with up to three examples."""
    if not known_users(state):
        return "no pod has used the claim yet, so the nodes that may hold its data are unknown"
    refusals = (
        (name, _candidate_refusal(state, name)) for name in sorted(state.nodes.keys() - {state.primary})
    )
    examples = (f"{name} {refusal}" for name, refusal in refusals if refusal)
    return ", ".join(islice(examples, 3)) or "the cluster has too few nodes"


def _ranked(state: VolumeState, names: set[str]) -> list[str]:
    """Sort nodes by preference.

    The volumes of a pod must agree on their standbys. One of them leads, so that they do not keep swapping.
    """
    group = [state.volume, *(each for each in state.siblings if primary_name(each) == state.primary)]
    leader = min(group, key=lambda each: (-each.spec.copies, each.metadata.name))
    preferences = (
        {primary_name(each) for each in state.siblings},
        {name for name in names if not _lacks_space(state, name)},
        standby_names(leader),
        standby_names(state.volume),
        {name for each in group for name in standby_names(each)},
        {name for name in names if state.reports(name, "Ready")},
        {name for name in names if not state.nodes[name].spec.taints},
        {
            name
            for name in names
            if state.nodes[name].metadata.labels.get("edgekube.io/storage") in {"ssd", "nvme"}
        },
    )
    return sorted(
        names,
        key=lambda name: ([name not in each for each in preferences], state.volume_counts.get(name, 0), name),
    )


def _can_stay(state: VolumeState, name: str) -> bool:
    """Return whether a standby is still useful. A cordon or a short outage does not change that."""
    if state.is_written_off(name):
        return False
    if not state.is_online(name) and state.now - state.readiness_changed_at(name) > REPLACE_OFFLINE_SECONDS:
        return False
    node = state.nodes[name]
    opened = replace(node, spec=replace(node.spec, unschedulable=False))
    return not (_configuration_refusal(state, recovered(opened)) or _label_refusal(state, name))


def _lacks_space(state: VolumeState, name: str) -> bool:
    """Return whether a node probably has no room for its first copy.

    The metrics cover only the disk with the node's data directory, so this is a preference and no refusal.
    """
    own = state.report(name)
    is_receiving = name in standby_names(state.volume) and not copy_on(state.volume, name).error
    has_class_path = state.storage_class and state.storage_class.parameters.keys() & PATH_PARAMETERS
    if (
        is_receiving
        or has_class_path
        or (own and own.has_copy)
        or (free := state.free_disk_bytes(name)) is None
    ):
        return False
    reports = filter(None, (report_of(each, state.primary) for each in (state.volume, *state.siblings)))
    return free < sum(each.used_bytes or 0 for each in reports)


def without_forbidden_standbys(state: VolumeState, spec: LocalVolumeSpec) -> LocalVolumeSpec:
    """Stop the copies to the nodes on which the pods may no longer run, even if no replacement exists."""
    if state.is_written_off(state.primary) or state.reports(state.primary, "Missing"):
        return spec  # No data is being sent, and the owner must see the copies that remain.
    forbidden = {name for name in standby_names(state.volume) if permission_refusal(state, name)}
    placements = (
        replace(each, role="Retired") if each.node in forbidden else each for each in spec.placements
    )
    return replace(spec, placements=tuple(placements))


def failover_obstacle(state: VolumeState) -> str:
    """Return why the pods could not continue on any standby, or "". A cordon or an outage does not count."""
    names = filter(state.is_online, standby_names(state.volume))
    open_names = [name for name in names if not state.nodes[name].spec.unschedulable]
    is_changing = any(each.spec.transition for each in (state.volume, *state.siblings))
    if state.spec.copies == 1 or is_changing or not (open_names and state.is_primary_healthy):
        return ""
    for sibling in state.lasting_siblings:
        spec = sibling.spec
        others = set(standby_names(sibling))
        if others and others.isdisjoint(standby_names(state.volume)):
            return f"Its pod also uses the claim {spec.claim_name}, whose copies are on other nodes."
        if spec.copies == 1:
            return (
                f"Its pod also uses the claim {spec.claim_name}, which has no standby copy. "
                f"Run `edgekube volume protect {spec.claim_name} -n {spec.claim_namespace}`."
            )
    refusals = (target_refusal(state, name) for name in open_names)
    first = next(refusals)
    return f"Node {open_names[0]} {first}." if first and all(refusals) else ""


def _new_standbys(state: VolumeState) -> set[str]:
    """Return the nodes that may receive a copy. Busy nodes are included only if there are too few others."""
    if not known_users(state):
        return set()
    names = set(candidates(state))
    others = set(state.nodes)
    if len(names) >= state.spec.copies - 1:
        # The volumes of a pod must agree on their standbys, even if those are busy.
        others &= {name for each in state.siblings for name in standby_names(each)}
    return names | {
        name
        for name in others - names - {state.primary}
        if not (_label_refusal(state, name) or _copy_refusal(state, name))
    }


def plan_standbys(state: VolumeState) -> Plan:
    """Add the missing standbys of a volume whose primary is healthy, and release the surplus ones.

    A copy is released only after its replacement is complete.
    """
    count = state.spec.copies - 1
    staying = {name for name in standby_names(state.volume) if _can_stay(state, name)}
    # Checking every node is expensive. Only another volume of the same pod can displace a useful standby.
    rivals = {name for each in state.siblings for name in (primary_name(each), *standby_names(each))}
    is_contested = count and not rivals <= {state.primary, *staying}
    is_settled = not is_contested and sum(not _lacks_space(state, name) for name in staying) >= count
    chosen = _ranked(state, staying if is_settled else staying | _new_standbys(state))[:count]
    roles: dict[str, VolumeRole] = dict.fromkeys(chosen, "Standby")
    if len(chosen) < count:
        message = f"The volume has {len(chosen)} of {count} standby nodes: {shortage_reason(state)}."
        for each in state.volume.status.nodes:
            if each.has_copy and permission_refusal(state, each.node):
                message += f" Node {each.node} keeps its last copy until that is replaced."
        # After a boot without the server, the primary would wait for the promise of a dead standby.
        roles |= {name: "Retired" for name in standby_names(state.volume) if state.is_written_off(name)}
        return Plan(spec=with_roles(state, roles), message=message)
    if all(state.is_online(name) and state.reports(name, "Ready") for name in chosen):
        surplus = (each for each in state.spec.placements if each.node not in {state.primary, *chosen})
        roles |= {each.node: _surplus_role(state, each) for each in surplus}
    return Plan(spec=with_roles(state, roles))


def _surplus_role(state: VolumeState, placement: VolumePlacement) -> VolumeRole:
    """Retire a node first, because only its next report shows whether it has data that must be kept.

    An offline node stays Retired. By the time it returns, its copy may be the last one.
    """
    report = state.report(placement.node)
    has_only_copies = report is not None and report.state == "SetAside" and not report.set_aside_paths
    is_deletable = placement.role == "Deleted" or (placement.role == "Retired" and has_only_copies)
    return "Deleted" if is_deletable and state.is_online(placement.node) else "Retired"
