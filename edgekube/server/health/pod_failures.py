"""Describe the failure of a pod, and find the workload that the pod belongs to.

The problem of a pod has no subject until `workload_plan` selects it for the workload. Its values name the
`pod`, `container`, `claim`, `node` and `image` for the remedy. The functions in this module do no I/O.
"""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.edge.pod_rollouts import (
    COMMITTED,
    SWITCHED,
    TRIAL,
    is_replaced_by,
    only_downloads,
    replacement_of,
)
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.types import core_v1
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.problems.catalog import images, pods, scheduling

MAX_WORD = 64
"""The maximum length of a short value from a node, in characters. Every dashboard receives this text."""
MAX_MESSAGE = 300
"""The maximum length of a message from a node, in characters."""
GRACE_SECONDS = 30.0
"""A failing readiness probe or mount is reported only after this time, as a normal start has them too."""
_OWNER = re.compile(r"\w{1,63} [a-z0-9][a-z0-9.-]{0,252}", re.ASCII)
"""The kind and the name of an owner. The API accepts any text in an owner reference."""


def restated(problem: Problem, reason: str, message: str, **values: str) -> Problem:
    """Return a copy of a pod's problem with a more exact cause, and more values for its remedy."""
    return replace(problem, reason=reason, message=message).with_values(**values)


def workload_of(pod: core_v1.Pod) -> Subject:
    """Return the workload of a pod, such as its Deployment rather than its ReplicaSet.

    A pod without a controller is a workload of the kind Pod. So is a download pod, whose owner still works.
    """
    meta = pod.metadata
    owner = next((each for each in meta.owner_references if each.controller and each.kind != "Node"), None)
    if owner is None or only_downloads(pod) or not _OWNER.fullmatch(f"{owner.kind} {owner.name}"):
        return Subject("Pod", meta.namespace, meta.name)
    suffix = "-" + meta.labels.get("pod-template-hash", "")
    if owner.kind == "ReplicaSet" and owner.name.endswith(suffix):
        return Subject("Deployment", meta.namespace, owner.name.removesuffix(suffix))
    return Subject(owner.kind, meta.namespace, owner.name)


def service_selects(service: core_v1.Service, pod: core_v1.Pod) -> bool:
    """Return whether a Service selects a pod. A Service without a selector selects none."""
    selector = service.spec.selector
    is_near = service.metadata.namespace == pod.metadata.namespace
    return is_near and bool(selector) and has_labels(selector, pod.metadata.labels)


def printable(text: str, limit: int = MAX_WORD) -> str:
    """Truncate text from a node to `limit` characters and replace its control characters.

    A terminal would interpret control characters as commands.
    """
    text = text[:limit]
    return text if text.isprintable() else "".join(each if each.isprintable() else " " for each in text)


def known_cause(reason: str) -> str:
    """Return a reported reason if it is a problem of workloads, or else "". A node could report any text."""
    return reason if any(reason in area.ENTRIES for area in (images, pods, scheduling)) else ""


def cause_of_event(event: core_v1.Event) -> str:
    """Return the problem reason that a controller has attached to an event, or "" if there is none."""
    return known_cause(event.metadata.annotations.get(CAUSE, ""))


def not_ready_since(pod: core_v1.Pod) -> str | None:
    """Return the time (RFC 3339) since which a pod has not been Ready, or None if it is Ready."""
    ready = find_condition(pod.status.conditions, "Ready")
    if ready is not None and ready.status == "True":
        return None
    return (ready.last_transition_time if ready else "") or pod.metadata.creation_timestamp


def without_parked_pods(pods: Sequence[core_v1.Pod]) -> list[core_v1.Pod]:
    """Remove the pod that does not serve its workload from each pair of a predecessor and a successor.

    That pod is stopped on purpose or is not needed yet, so it does not have to be ready.

    Args:
        pods: Pods that have not terminated.
    """
    by_uid = {pod.metadata.uid: pod for pod in pods}
    parked = set()
    for uid, successor in by_uid.items():
        replacement = replacement_of(successor)
        predecessor = by_uid.get(replacement.uid) if replacement else None
        if predecessor is None or not is_replaced_by(predecessor, successor):
            continue
        switched = find_condition(successor.status.conditions, SWITCHED)
        has_begun = switched is not None and switched.reason in {TRIAL, COMMITTED}
        only_old_is_ready = not_ready_since(predecessor) is None and not_ready_since(successor) is not None
        parked.add(predecessor.metadata.uid if has_begun and not only_old_is_ready else uid)
    return [pod for pod in pods if pod.metadata.uid not in parked]
