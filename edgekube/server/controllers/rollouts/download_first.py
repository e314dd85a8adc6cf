"""Delays the update of pods until their nodes have downloaded the new images.

This applies to workloads that name no RolloutPolicy. The functions in this module do no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.budgets import is_metered
from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.edge.pushed_images import pod_spec_images
from edgekube.api.types import apps_v1, core_v1
from edgekube.lib.oci.reference import parse_reference
from edgekube.server.controllers.deployment.rollout import is_recreate
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step, cannot_start, node_message
from edgekube.server.controllers.rollouts.workload import ENDING, Replica, Workload, replicas_of, update_id


class Plan(NamedTuple):
    """The downloads to start or cancel, and the pods that must wait for a download."""

    steps: list[Step]
    held: set[str]
    """The UIDs of the pods that must not be deleted for an update yet."""
    failures: set[str]
    """A message for each node that cannot download the images."""
    recreations: list[Step]
    """The working pods whose replacements must find their images on the node, wherever that is."""
    obstacles: list[str]
    """A message for each working pod that is held because its next version cannot start."""


def plan(workload: Workload, nodes: Mapping[str, core_v1.Node]) -> Plan:
    """Decide which outdated pods must wait for a download, and cancel what an earlier rollout has left."""
    replicas = replicas_of(workload)
    online = [each for each in replicas if each.node in nodes and is_node_ready(nodes[each.node])]
    has_survivors = len(online) > workload.max_unavailable
    goal = Goal(
        revision=workload.revision,
        id=update_id(workload.revision, 0),
        # Other rolling updates may move pods, which is how owners spread them over new nodes.
        keeps_node=not has_survivors or isinstance(workload.owner, apps_v1.StatefulSet),
    )
    is_given_up = has_survivors and _is_given_up(workload, online)
    skips_offline = bool(online) and _is_rolling_deployment(workload)
    # These pods get no download, because that step is what repeats the check after a restart of the server.
    stuck = {
        each.pod.metadata.uid: message
        for each in online
        if (message := _obstacle(workload, each, node=nodes[each.node]))
    }
    planned = Plan(steps=[], held=set(stuck), failures=set(), recreations=[], obstacles=list(stuck.values()))
    for replica in (each for each in replicas if each.pod.metadata.uid not in stuck):
        pod = replica.pod
        update = pod_rollouts.update_of(pod)
        condition = pod_rollouts.update_condition(pod)
        is_due = _must_download(workload, replica, node=nodes.get(pod.spec.node_name))
        if is_due and goal.keeps_node and not _is_down(pod):
            planned.recreations.append(Step(Action.RECREATE, replica, goal))
        must_download = is_due and workload.fit_of(replica, workload.revision).may_download
        has_trial = replica.trial is not None and replica.trial.state != ENDING
        if has_trial or (not must_download and pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations):
            planned.steps.append(Step(Action.CANCEL, replica, goal))
        elif must_download and (update is None or update.id != goal.id or update.window is not None):
            planned.steps.append(Step(Action.DOWNLOAD, replica, goal))
        elif condition is not None and condition.status == "True":
            continue
        elif condition is not None and pod_rollouts.download_failure(pod):
            message = node_message(condition.message, goal.id)
            planned.failures.add(f"Pod {pod.metadata.name} on node {replica.node} is not updated: {message}")
        if not must_download or _is_down(pod):
            continue
        node = nodes[replica.node]
        is_skipped = skips_offline and not is_node_ready(node)
        if not is_skipped and (not is_given_up or is_metered(node.metadata.annotations)):
            planned.held.add(pod.metadata.uid)
    return planned


def _obstacle(workload: Workload, replica: Replica, *, node: core_v1.Node) -> str:
    """Return why the next version of a working pod cannot start, or "" if no reason is known."""
    fit = workload.fit_of(replica, workload.revision)
    is_working = _must_download(workload, replica, node=node) and not _is_down(replica.pod)
    if not is_working or replica.trial is not None:
        return ""
    if missing := workload.missing_config(workload.revision, replica.node):
        return f"Pod {replica.pod.metadata.name} is kept. Its next version cannot start: {missing}"
    return fit.message if fit.is_refused and not fit.node else ""


def _is_rolling_deployment(workload: Workload) -> bool:
    """Return whether a workload can replace a pod of an offline node without waiting for it to stop."""
    return isinstance(workload.owner, apps_v1.Deployment) and not is_recreate(workload.owner)


def _is_given_up(workload: Workload, replicas: Sequence[Replica]) -> bool:
    """Return whether a rolling update continues although a node cannot download its images.

    Kubernetes' Conformance tests require that of a DaemonSet ("should rollback without unnecessary restarts")
    and of a Deployment ("should support proportional scaling"). Both replace the app with one from another
    repository, so a pod is still protected from a wrong tag.
    """
    if not (isinstance(workload.owner, apps_v1.DaemonSet) or _is_rolling_deployment(workload)):
        return False
    new = _repositories(workload.template_of(workload.revision).spec)
    return any(
        update.revision == workload.revision and new.isdisjoint(_repositories(replica.pod.spec))
        for replica in replicas
        if (update := pod_rollouts.update_of(replica.pod)) and pod_rollouts.download_failure(replica.pod)
    )


def _repositories(spec: core_v1.PodSpec) -> set[str]:
    return {parse_reference(image).repository for image in pod_spec_images(spec)}


def _is_down(pod: core_v1.Pod) -> bool:
    """Return whether all containers of a pod keep crashing, so that it has nothing to lose."""
    waiting = (each.state.waiting if each.state else None for each in pod.status.container_statuses)
    return {each.reason if each else "" for each in waiting} == {"CrashLoopBackOff"}


def _must_download(workload: Workload, replica: Replica, *, node: core_v1.Node | None) -> bool:
    pod = replica.pod
    # A pod is Pending for a short time after a reboot, so a download that has started continues.
    is_started = pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations and not cannot_start(pod)
    is_replaced = isinstance(workload.owner, apps_v1.Deployment) and offline_reason(pod) == REPLACEABLE
    return (
        replica.revision != workload.revision
        and not workload.suspension
        and node is not None
        and (pod.status.phase == "Running" or is_started)
        and not is_replaced
    )
