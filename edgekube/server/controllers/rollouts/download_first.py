"""Delays the update of pods on metered nodes until their new images are there.

This applies to workloads that name no RolloutPolicy. The functions in this module do no I/O.
"""

from collections.abc import Mapping
from typing import NamedTuple

from edgekube.api.edge import budgets, pod_rollouts
from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step, cannot_start, node_message
from edgekube.server.controllers.rollouts.workload import ENDING, Replica, Workload, replicas_of, update_id


class Plan(NamedTuple):
    """The downloads to start or cancel, and the pods that must wait for a download."""

    steps: list[Step]
    held: set[str]
    """The UIDs of the pods that must not be deleted for an update yet."""
    failures: set[str]
    """A message for each node that cannot download the images."""


def downloads_first(node: core_v1.Node) -> bool:
    """Return whether a node is metered or has a budget, so that it downloads ahead of an update."""
    annotations = node.metadata.annotations
    return annotations.get(CONNECTION_ANNOTATION) == "metered" or any(
        name in annotations for name in budgets.PARSERS
    )


def plan(workload: Workload, nodes: Mapping[str, core_v1.Node]) -> Plan:
    """Decide which outdated pods must wait for a download, and cancel what an earlier rollout has left."""
    goal = Goal(revision=workload.revision, id=update_id(workload.revision, 0))
    planned = Plan([], set(), set())
    for replica in replicas_of(workload):
        pod = replica.pod
        update = pod_rollouts.update_of(pod)
        condition = pod_rollouts.update_condition(pod)
        must_download = _must_download(workload, replica, node=nodes.get(pod.spec.node_name))
        has_trial = replica.trial is not None and replica.trial.state != ENDING
        if has_trial or (not must_download and pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations):
            planned.steps.append(Step(Action.CANCEL, replica, goal))
        elif must_download and (update is None or update.id != goal.id or update.window is not None):
            planned.steps.append(Step(Action.DOWNLOAD, replica, goal))
        elif condition is not None and condition.status == "True":
            continue
        elif condition is not None and condition.reason == pod_rollouts.DOWNLOAD_FAILED:
            message = node_message(condition.message, goal.id)
            planned.failures.add(f"Pod {pod.metadata.name} on node {replica.node} is not updated: {message}")
        if must_download:
            planned.held.add(pod.metadata.uid)
    return planned


def _must_download(workload: Workload, replica: Replica, *, node: core_v1.Node | None) -> bool:
    pod = replica.pod
    # A pod is Pending for a short time after a reboot, so a download that has started continues.
    is_started = pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations and not cannot_start(pod)
    is_replaced = isinstance(workload.owner, apps_v1.Deployment) and offline_reason(pod) == REPLACEABLE
    return (
        replica.revision != workload.revision
        and not workload.suspension
        and node is not None
        and downloads_first(node)
        and (pod.status.phase == "Running" or is_started)
        and not is_replaced
    )
