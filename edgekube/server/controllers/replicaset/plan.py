"""Decides which pods a ReplicaSet creates and deletes, and computes its new status.

The functions in this module do no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE, RETURNED, RETURNING
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_refused
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.names import with_suffix
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.lib.clock import ParseTime, format_time, parse_time
from edgekube.lib.formats.integers import parse_signed
from edgekube.server.controllers.controller_refs import controller_reference, is_controlled_by
from edgekube.server.controllers.failed_pods import KEPT_PODS, creation_delay
from edgekube.server.controllers.pod_creation import BURST, creatable_pod_count
from edgekube.server.controllers.pods import (
    available_at,
    desired_replicas,
    is_active,
    max_restart_count,
    ready_since,
)

POD_DELETION_COST = "controller.kubernetes.io/pod-deletion-cost"
_PHASES = {"Pending": 0, "Unknown": 1, "Running": 2}


@dataclass(frozen=True, slots=True)
class Plan:
    """The number of pods to create, the pods to delete, and the new status of a ReplicaSet."""

    create: int
    delete: tuple[core_v1.Pod, ...]
    status: apps_v1.ReplicaSetStatus
    requeue_after: float | None
    """The seconds until the next ready pod becomes available or a backoff ends, or else None."""


def plan(
    replica_set: apps_v1.ReplicaSet,
    pods: Sequence[core_v1.Pod],
    related: Iterable[core_v1.Pod],
    now: float,
    *,
    parse: ParseTime = parse_time,
) -> Plan:
    """Decide how many pods a ReplicaSet must create, or which pods it must delete.

    Args:
        replica_set: The ReplicaSet.
        pods: The pods that it controls.
        related: The pods of all ReplicaSets with the same owner. Scaling down keeps these evenly spread over
            nodes.
        now: The current time in Unix seconds.
        parse: Converts a timestamp to Unix seconds.
    """
    running = [pod for pod in pods if is_active(pod)]
    # A pod on an offline node gets a replacement, unless that would be bound to the same node.
    offline = (
        []
        if replica_set.spec.template.spec.node_name
        else [pod for pod in running if offline_reason(pod) == REPLACEABLE]
    )
    if offline:
        running = [pod for pod in running if offline_reason(pod) != REPLACEABLE]
    missing = desired_replicas(replica_set) - len(running)
    to_delete: tuple[core_v1.Pod, ...] = ()
    if replica_set.metadata.deletion_timestamp:
        missing = 0
    elif missing < 0:
        pods_by_node = Counter(pod.spec.node_name for pod in related if is_active(pod))
        ranked = sorted(running, key=lambda pod: _rank(pod, pods_by_node[pod.spec.node_name]))
        to_delete = _without_needed_copies(ranked, min(-missing, BURST))
    elif offline:
        oldest_first = sorted(offline, key=lambda pod: (pod.metadata.creation_timestamp, pod.metadata.name))
        to_delete = tuple(oldest_first[desired_replicas(replica_set) :][:BURST])
    status, requeue_after = _status(replica_set, running, now, parse=parse)
    deleted = (pod for pod in pods if pod.metadata.deletion_timestamp)
    terminating = sum(pod.status.phase not in TERMINAL_PHASES for pod in deleted)
    status = msgspec.structs.replace(status, terminating_replicas=terminating)
    refused = [pod for pod in pods if is_refused(pod) and is_controlled_by(pod, replica_set)]
    refused.sort(key=lambda pod: pod.metadata.creation_timestamp, reverse=True)
    kept = KEPT_PODS if desired_replicas(replica_set) else 0
    if not replica_set.metadata.deletion_timestamp:
        to_delete = (*to_delete, *refused[kept:])[:BURST]
    ages = (now - parse(pod.metadata.creation_timestamp) for pod in refused[:kept])
    if missing > 0 and (delay := creation_delay(ages)):
        return Plan(0, to_delete, status, min(delay, requeue_after or delay))
    return Plan(creatable_pod_count(missing, running), to_delete, status, requeue_after)


def _without_needed_copies(ranked: Sequence[core_v1.Pod], surplus: int) -> tuple[core_v1.Pod, ...]:
    """Choose the pods to delete from the first `surplus` pods in `ranked`.

    The pods that stay may include pods that are not ready yet because their node has just reconnected. For
    each of them, one ready surplus pod is also kept, so that the ReplicaSet does not lose ready pods.
    """
    returning = sum(offline_reason(pod) == RETURNING for pod in ranked[surplus:])
    return tuple(
        pod
        for index, pod in enumerate(ranked[:surplus])
        if index < surplus - returning or ready_since(pod) is None
    )


def new_pod(replica_set: apps_v1.ReplicaSet) -> core_v1.Pod:
    """Build a pod from a ReplicaSet's template."""
    template = replica_set.spec.template
    meta = template.metadata or meta_v1.ObjectMeta()
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=with_suffix(replica_set.metadata.name, "-"),
            namespace=replica_set.metadata.namespace,
            labels=meta.labels,
            annotations=meta.annotations,
            finalizers=meta.finalizers,
            owner_references=(controller_reference(replica_set),),
        ),
        spec=template.spec,
    )


def with_replica_failure(
    status: apps_v1.ReplicaSetStatus, *, reason: str, message: str, now: float
) -> apps_v1.ReplicaSetStatus:
    """Return a ReplicaSet's status with the ReplicaFailure condition set.

    If the condition already exists with the same reason, the status is returned unchanged. The message is
    ignored because it may contain a pod name that changes with every attempt. Writing each new message would
    trigger an immediate reconcile and bypass the backoff.

    Args:
        status: The ReplicaSet's status.
        reason: "FailedCreate" or "FailedDelete".
        message: The error from the API server.
        now: The current time in Unix seconds.
    """
    if any((c.type, c.reason) == ("ReplicaFailure", reason) for c in status.conditions):
        return status
    failure = apps_v1.ReplicaSetCondition(
        type="ReplicaFailure",
        status="True",
        reason=reason,
        message=message,
        last_transition_time=format_time(now),
    )
    others = tuple(c for c in status.conditions if c.type != "ReplicaFailure")
    return msgspec.structs.replace(status, conditions=(*others, failure))


def without_replica_failure(status: apps_v1.ReplicaSetStatus) -> apps_v1.ReplicaSetStatus:
    """Return `status` without the ReplicaFailure condition."""
    return msgspec.structs.replace(
        status, conditions=tuple(c for c in status.conditions if c.type != "ReplicaFailure")
    )


def _status(
    replica_set: apps_v1.ReplicaSet, running: Sequence[core_v1.Pod], now: float, *, parse: ParseTime
) -> tuple[apps_v1.ReplicaSetStatus, float | None]:
    min_ready_seconds = replica_set.spec.min_ready_seconds or 0
    labels = (replica_set.spec.template.metadata or meta_v1.ObjectMeta()).labels
    times = [at for pod in running if (at := available_at(pod, min_ready_seconds, parse=parse)) is not None]
    delays = [at - now for at in times if at > now]
    labeled = [pod.metadata.labels for pod in running]
    old = replica_set.status or apps_v1.ReplicaSetStatus(replicas=0)
    status = apps_v1.ReplicaSetStatus(
        replicas=len(running),
        fully_labeled_replicas=sum(each == labels or has_labels(labels, each) for each in labeled) or None,
        ready_replicas=len(times) or None,
        available_replicas=len(times) - len(delays) or None,
        observed_generation=replica_set.metadata.generation,
        conditions=old.conditions,
    )
    return status, min(delays, default=None)


def _rank(pod: core_v1.Pod, pods_on_node: int) -> tuple[float, ...]:
    """Return a sort key by which the best pod to delete comes first (ActivePodsWithRanks in Kubernetes)."""
    since = ready_since(pod)
    cost = parse_signed(pod.metadata.annotations.get(POD_DELETION_COST, "")) or 0
    return (
        offline_reason(pod) in {RETURNING, RETURNED},
        bool(pod.spec.node_name),
        _PHASES.get(pod.status.phase, 0),
        since is not None,
        cost,
        -pods_on_node,
        -(since or 0.0),
        -max_restart_count(pod),
        -parse_time(pod.metadata.creation_timestamp),
    )
