"""Decides which nodes may receive a volume's data, from the pods that use it, used it or will use it.

A pod is absent during a restart, between the runs of a CronJob, and after a scale-down. Its restrictions
therefore also come from its workload's template, and from the record in `status.users`.
"""

import re

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import VolumeUser
from edgekube.api.helpers.persistent_volumes import can_provision
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.template_hash import HASH_LABEL
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState
from edgekube.server.scheduler.placement import recovered
from edgekube.server.scheduler.plugins import FILTERS

DEPARTURE_SECONDS = 60.0
"""The time for which a missing pod still counts although other pods use the volume. It may be restarting."""
MAX_USERS = 32
_CAPACITY_FILTERS = {each.name for each in FILTERS} - {"NodeName", "NodeAffinity", "TaintToleration"}


def workload_of(pod: core_v1.Pod) -> str:
    """Return KIND/NAME, which is the same for all revisions of a Deployment and all runs of a CronJob."""
    owner = next((each for each in pod.metadata.owner_references if each.controller), None)
    if owner is None:
        return f"Pod/{pod.metadata.name}"
    if owner.kind == "ReplicaSet" and HASH_LABEL in pod.metadata.labels:
        return f"Deployment/{owner.name.rpartition('-')[0]}"
    if owner.kind == "Job" and (run := re.fullmatch(r"(.+)-\d{8}", owner.name)):
        return f"CronJob/{run[1]}"
    return f"{owner.kind}/{owner.name}"


def _user_of(pod: core_v1.Pod) -> VolumeUser:
    spec = pod.spec
    affinity = spec.affinity.node_affinity if spec.affinity else None
    return VolumeUser(
        workload=workload_of(pod),
        claims=tuple(sorted(key.name for key, is_ephemeral in pod_claims(pod) if not is_ephemeral)),
        node_name=spec.node_name,
        node_selector=dict(spec.node_selector),
        node_affinity=affinity.required_during_scheduling_ignored_during_execution if affinity else None,
        tolerations=spec.tolerations,
        scheduler_name=spec.scheduler_name,
    )


def _pod_of(user: VolumeUser) -> core_v1.Pod:
    affinity = core_v1.NodeAffinity(required_during_scheduling_ignored_during_execution=user.node_affinity)
    spec = core_v1.PodSpec(
        containers=(),
        node_name=user.node_name,
        node_selector=user.node_selector,
        affinity=core_v1.Affinity(node_affinity=affinity),
        tolerations=user.tolerations,
        scheduler_name=user.scheduler_name,
    )
    return core_v1.Pod(metadata=meta_v1.ObjectMeta(), spec=spec)


def _present_users(state: VolumeState) -> list[VolumeUser]:
    # The node of an existing pod is no restriction, because the scheduler or a rollout has chosen it.
    return [*map(_user_of, state.next_pods), *(replace(_user_of(pod), node_name="") for pod in state.pods)]


def _absent_users(state: VolumeState) -> list[VolumeUser]:
    present = set(map(workload_of, (*state.pods, *state.next_pods)))
    absent = [each for each in state.volume.status.users if each.workload not in present]
    if present and state.same_pods_seconds >= DEPARTURE_SECONDS:
        return [each for each in absent if each.workload in map(workload_of, state.rejected_pods)]
    return absent


def has_departing_users(state: VolumeState) -> bool:
    """Return whether a recorded pod will stop counting when some time has passed."""
    return state.same_pods_seconds < DEPARTURE_SECONDS and bool(_absent_users(state))


def known_users(state: VolumeState) -> list[VolumeUser]:
    """Return the distinct restrictions of the volume's pods. Without any, no node is known to be allowed."""
    users: list[VolumeUser] = []
    for each in sorted((*_absent_users(state), *_present_users(state)), key=lambda each: each.workload):
        if each not in users:
            users.append(each)
    return users


def permission_refusal(state: VolumeState, name: str) -> str:
    """Return why the data must not be on a node, or "". A node's load, health and cordon do not matter."""
    if name not in state.nodes:
        return ""
    node = recovered(state.nodes[name])
    if state.storage_class and not can_provision(state.storage_class, node.metadata.labels):
        return "is not in the allowedTopologies of the StorageClass"
    users = known_users(state)
    # Admission may add tolerations, so a rejected template gets those of the pods that it has accepted.
    tolerations = tuple(each for user in users for each in user.tolerations)
    for user in map(_user_of, state.rejected_pods):
        users.append(replace(user, tolerations=(*user.tolerations, *tolerations)))
    for user in users:
        if refusal := state.placement.lasting_refusal(_pod_of(user), node, ignoring=_CAPACITY_FILTERS):
            return f"cannot run the pod of {user.workload} ({refusal.message})"
    return ""
