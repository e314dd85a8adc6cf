"""Describes a Deployment for `edgekube.server.controllers.rollouts`, and scales it during a staged rollout.

A staged rollout replaces particular pods on particular nodes, which the sizes of ReplicaSets cannot express.
The Deployment controller therefore creates and deletes the pods of such a Deployment itself. It keeps each
ReplicaSet's `spec.replicas` equal to the number of its pods, so that the policy can be removed at any time.

The functions in this module do no I/O.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, PREVIOUS_POD_ANNOTATION, SKIPPED_NODE_STATES
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.controller_refs import get_controller_of
from edgekube.server.controllers.deployment import replica_counts
from edgekube.server.controllers.deployment.plan import find_new_replica_set, new_replica_set
from edgekube.server.controllers.deployment.rollout import is_recreate
from edgekube.server.controllers.pods import desired_replicas, is_active
from edgekube.server.controllers.replicaset import plan as replica_set_plan
from edgekube.server.controllers.rollouts.contents.revisions import History
from edgekube.server.controllers.rollouts.reconciler import Directions
from edgekube.server.controllers.rollouts.workload import (
    Workload,
    policy_name,
    without_successors,
)
from edgekube.server.controllers.template_hash import HASH_LABEL


class Scaling(NamedTuple):
    """The pods to create and delete, and the resulting sizes of the ReplicaSets by name."""

    create: Sequence[core_v1.Pod]
    delete: Sequence[core_v1.Pod]
    sizes: Mapping[str, int]
    requeue_after: float | None


def revision_of(replica_set: apps_v1.ReplicaSet) -> str:
    """Return a ReplicaSet's revision, which is its pod-template-hash unless it was created by hand."""
    return replica_set.metadata.labels.get(HASH_LABEL, replica_set.metadata.name)


def history_of(sets: Sequence[apps_v1.ReplicaSet], pods: Sequence[core_v1.Pod]) -> History:
    """Return the history of a Deployment."""
    by_uid = {rs.metadata.uid: revision_of(rs) for rs in sets}
    return History(
        templates={
            revision_of(rs): rs.spec.template for rs in sorted(sets, key=replica_counts.revision_number)
        },
        pods=pods,
        revision_of=lambda pod: by_uid[_owner_uid(pod)],
    )


def describe(
    deployment: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet], *, pods: Sequence[core_v1.Pod]
) -> Workload:
    """Describe a Deployment, its ReplicaSets and their pods for a rollout. `sets` must not be empty."""
    generation = deployment.metadata.generation or 0
    new = find_new_replica_set(deployment, sets)
    if new is None and policy_name(deployment):
        # The previous rollout continues until the new ReplicaSet exists.
        new = max(sets, key=replica_counts.revision_number)
        generation -= not deployment.spec.paused
    new = new or new_replica_set(deployment, 0, 0)
    by_revision = {revision_of(rs): rs for rs in (*sets, new)}
    by_uid = {rs.metadata.uid: revision_of(rs) for rs in sets}
    surge = replica_counts.max_surge(deployment)
    unavailable = (
        desired_replicas(deployment)
        if is_recreate(deployment)
        else replica_counts.max_unavailable(deployment)
    )
    suspension = "The Deployment is paused." if deployment.spec.paused else ""
    if not (unavailable or policy_name(deployment)):
        suspension = "The Deployment removes an old pod only after a new one is available."
    return Workload(
        owner=deployment,
        generation=generation,
        revision=revision_of(new),
        revisions={revision: replica_counts.revision_number(rs) for revision, rs in by_revision.items()},
        pods=pods,
        revision_of=lambda pod: by_uid[_owner_uid(pod)],
        template_of=lambda revision: by_revision[revision].spec.template,
        new_pod=lambda revision, _node: replica_set_plan.new_pod(by_revision[revision]),
        max_unavailable=max(1, unavailable or surge),
        surges=surge > 0,
        missing=desired_replicas(deployment) - len(_counted(without_successors(pods))),
        suspension=suspension,
    )


def plan_scaling(
    deployment: apps_v1.Deployment,
    sets: Sequence[apps_v1.ReplicaSet],
    *,
    pods: Sequence[core_v1.Pod],
    pods_before: Sequence[core_v1.Pod],
    directions: Directions,
    now: float,
) -> Scaling:
    """Decide which pods to create and delete so that a Deployment with a policy has `spec.replicas` of them.

    A pod that replaces another one waits until that pod is gone, and gets the revision of its node. Other new
    pods get the stable revision, unless a newer one has written to their volumes.

    `pods_before` are the pods from which `directions` were computed. If one of them has been deleted since,
    no pod is created, because only the next reconcile knows what its replacement needs.
    """
    assert directions.rollout is not None
    status = directions.rollout.status
    by_revision = {revision_of(rs): rs for rs in sets}
    stable = by_revision[directions.revision_for("")]
    replicas = without_successors(pods)
    whole = replace(stable, spec=replace(stable.spec, replicas=desired_replicas(deployment)))
    planned = replica_set_plan.plan(whole, replicas, replicas, now)
    active = {pod.metadata.name for pod in pods if is_active(pod)}
    terminating = {pod.metadata.name for pod in pods if pod.metadata.deletion_timestamp}
    skipped = {
        node.name
        for node in status.nodes
        if node.state in SKIPPED_NODE_STATES and node.reason != AWAITS_REPAIR and not is_recreate(deployment)
    }
    owed = [(name, node) for name, node in status.replacements.items() if name not in active][
        : planned.create
    ]

    def build(revision: str) -> core_v1.Pod:
        return replica_set_plan.new_pod(by_revision[revision])

    create = [
        _replacing(directions.replacement(name, build), name)
        for name, node in owed
        if name not in terminating or node in skipped
    ]
    create += [directions.replacement("", build)] * (planned.create - len(owed))
    is_current = all(pod.metadata.name in active for pod in pods_before if is_active(pod))
    create = list(filter(directions.may_create, create)) if is_current else []
    deleted = {pod.metadata.uid for pod in planned.delete}
    counts = Counter(
        _owner_uid(pod) for pod in (*_counted(replicas), *create) if pod.metadata.uid not in deleted
    )
    counts[stable.metadata.uid] += max(0, desired_replicas(deployment) - counts.total())
    sizes = {
        rs.metadata.name: counts[rs.metadata.uid]
        for rs in sets
        if counts[rs.metadata.uid] or desired_replicas(rs)
    }
    return Scaling(create, planned.delete, sizes, planned.requeue_after)


def _replacing(pod: core_v1.Pod, name: str) -> core_v1.Pod:
    annotations = {**pod.metadata.annotations, PREVIOUS_POD_ANNOTATION: name}
    return replace(pod, metadata=replace(pod.metadata, annotations=annotations))


def _counted(pods: Sequence[core_v1.Pod]) -> list[core_v1.Pod]:
    """Return the pods that count toward `spec.replicas`. A pod on an offline node may get a stand-in."""
    return [pod for pod in pods if is_active(pod) and offline_reason(pod) != REPLACEABLE]


def _owner_uid(pod: core_v1.Pod) -> str:
    reference = get_controller_of(pod)
    return reference.uid if reference else ""
