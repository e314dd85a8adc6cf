"""Delays the update of pods until their nodes have downloaded the new images.

This applies to workloads that name no RolloutPolicy. The functions in this module do no I/O.
"""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.budgets import is_metered
from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.edge.pod_readiness import is_marked_not_ready
from edgekube.api.edge.pushed_images import pod_spec_images
from edgekube.api.types import apps_v1, core_v1
from edgekube.lib.oci.reference import parse_reference
from edgekube.server.controllers.deployment.rollout import delays_recreation, is_recreate
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step, cannot_start, node_message
from edgekube.server.controllers.rollouts.workload import (
    ENDING,
    Replica,
    Workload,
    container_causes,
    replicas_of,
    update_id,
    waiting_reasons,
)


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
    # The pods that scaling down is about to remove do not survive.
    has_survivors = min(len(online), len(replicas) + workload.missing) > workload.max_unavailable
    goal = Goal(
        revision=workload.revision,
        id=_download_id(workload),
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
    stuck |= _unstoppable_pods(workload, nodes, online=online)
    planned = Plan(steps=[], held=set(stuck), failures=set(), recreations=[], obstacles=list(stuck.values()))
    for replica in (each for each in replicas if each.pod.metadata.uid not in stuck):
        pod = replica.pod
        update = pod_rollouts.update_of(pod)
        condition = pod_rollouts.update_condition(pod)
        is_due = _must_download(workload, replica, node=nodes.get(pod.spec.node_name))
        if is_due and goal.keeps_node:
            planned.recreations.append(Step(Action.RECREATE, replica, goal))
        must_download = is_due and workload.fit_of(replica, workload.revision).may_download
        has_trial = replica.trial is not None and replica.trial.state != ENDING
        if has_trial or (not must_download and pod_rollouts.UPDATE_ANNOTATION in pod.metadata.annotations):
            planned.steps.append(Step(Action.CANCEL, replica, goal))
        elif must_download and (update is None or update.id != goal.id or update.window is not None):
            planned.steps.append(Step(Action.DOWNLOAD, replica, goal))
        elif update is not None and update.always_pull and _may_have_broken_downloads(pod):
            planned.steps.append(Step(Action.DOWNLOAD, replica, replace(goal, accepts_present_images=True)))
        elif condition is not None and condition.status == "True" and _is_present(pod, nodes):
            continue
        elif condition is not None and pod_rollouts.download_failure(pod):
            message = node_message(condition.message, goal.id)
            planned.failures.add(f"Pod {pod.metadata.name} on node {replica.node} is not updated: {message}")
        if not must_download:
            continue
        node = nodes[replica.node]
        is_skipped = skips_offline and not is_node_ready(node)
        if not is_skipped and (not is_given_up or is_metered(node.metadata.annotations)):
            planned.held.add(pod.metadata.uid)
    return planned


def next_recreations(workload: Workload, planned: Plan) -> list[Step]:
    """Return the recreations of the pods that the workload's controller may delete next."""
    replicas = replicas_of(workload)
    desired = len(replicas) + workload.missing
    bound = [replica for replica in replicas if replica.pod.spec.node_name]
    if isinstance(workload.owner, apps_v1.StatefulSet):
        # The best node for a pod depends on where the previous replacement has gone.
        count = workload.max_unavailable - (desired - len(bound))
    else:
        # One held pod stops a whole Deployment. After a surge, some replacements already have their nodes.
        count = 0 if planned.held else desired - sum(each.revision == workload.revision for each in bound)
    steps = planned.recreations[: max(0, count)]
    return [step for step in steps if step.replica.pod.metadata.uid not in planned.held]


def _is_present(pod: core_v1.Pod, nodes: Mapping[str, core_v1.Node]) -> bool:
    """Return whether a pod is known to run or to be stuck, and is neither offline nor starting after a boot.

    Controllers replace pods that are not ready without regard to `maxUnavailable`. An outage of the server's
    connection would then update all nodes at once, possibly to a later version that they have not downloaded.
    """
    node = nodes.get(pod.spec.node_name)
    is_online = node is not None and is_node_ready(node) and not is_marked_not_ready(pod)
    return is_online and (pod.status.phase == "Running" or _may_stay_pending(pod))


def _may_stay_pending(pod: core_v1.Pod) -> bool:
    """Return whether a pod has a fault or runs an init container. Only the update may end either state."""
    is_initializing = any(each.state and each.state.running for each in pod.status.init_container_statuses)
    return is_initializing or _is_crashing(pod) or bool(container_causes(pod))


def _download_id(workload: Workload) -> str:
    """Return an ID that changes when a tag is pushed again, so that an earlier download no longer counts."""
    digests = sorted(workload.pushes_of(workload.revision).values())
    return update_id(workload.revision, zlib.crc32("".join(digests).encode()))


def _obstacle(workload: Workload, replica: Replica, *, node: core_v1.Node) -> str:
    """Return why the next version of a working pod cannot start, or "" if no reason is known."""
    fit = workload.fit_of(replica, workload.revision)
    if not _must_download(workload, replica, node=node) or replica.trial is not None:
        return ""
    if missing := workload.missing_config(workload.revision, replica.node):
        return f"Pod {replica.pod.metadata.name} is kept. Its next version cannot start: {missing}"
    return fit.message if fit.is_refused and not fit.node else ""


def _unstoppable_pods(
    workload: Workload, nodes: Mapping[str, core_v1.Node], *, online: Sequence[Replica]
) -> dict[str, str]:
    """Return a message, by UID, for each offline pod that a Recreate Deployment would wait for."""
    owner = workload.owner
    if not (isinstance(owner, apps_v1.Deployment) and is_recreate(owner)):
        return {}
    if workload.suspension or all(each.revision == workload.revision for each in online):
        return {}
    return {
        pod.metadata.uid: f"The old pods are kept. The strategy Recreate must first stop pod "
        f"{pod.metadata.name}, but its node {node.metadata.name} is offline"
        for pod in workload.pods
        if workload.revision_of(pod) != workload.revision
        and delays_recreation(pod)
        and (node := nodes.get(pod.spec.node_name))
        and not is_node_ready(node)
    }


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


def _is_crashing(pod: core_v1.Pod) -> bool:
    """Return whether a container waits for its restart. It may work again in a few seconds."""
    return "CrashLoopBackOff" in waiting_reasons(pod)


def _may_have_broken_downloads(pod: core_v1.Pod) -> bool:
    """Return whether a pod crashes while the registry is unreachable, as a broken DNS server would."""
    condition = pod_rollouts.update_condition(pod)
    return condition is not None and condition.reason == pod_rollouts.DOWNLOAD_BLOCKED and _is_crashing(pod)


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
