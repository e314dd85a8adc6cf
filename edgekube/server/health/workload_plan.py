"""Decide whether a workload has a problem, and which cause to report if it has several.

The functions in this module do no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from edgekube.api.edge.node_conditions import AGENT_PROBLEM_PREFIX, NODE_NOT_READY
from edgekube.api.edge.pod_readiness import outage_of
from edgekube.api.edge.pod_rollouts import DOWNLOAD_DEFERRED, DOWNLOADING, update_condition
from edgekube.api.edge.pushed_images import PushedImage
from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1
from edgekube.client.control.events import COMBINED
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.container_failures import STARTUP_GRACE_SECONDS, running_failure, slow_start
from edgekube.server.health.image_failures import image_subject, with_pushes
from edgekube.server.health.plan import status_of
from edgekube.server.health.pod_failures import (
    GRACE_SECONDS,
    cause_of_event,
    not_ready_since,
    printable,
    restated,
    without_parked_pods,
)
from edgekube.server.health.scheduling_failures import ObservedCluster, scheduling_failure, selection_failure

ReplicaSet = apps_v1.ReplicaSet | core_v1.ReplicationController
Workload = apps_v1.Deployment | apps_v1.StatefulSet | apps_v1.DaemonSet | batch_v1.Job | ReplicaSet
MAX_NODES = 100
MAX_MESSAGE = 600
"""The maximum length of a message, in characters. It can hold the errors of several attempts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedWorkload(ObservedCluster):
    """The cluster state that is needed to find out whether one workload has a problem.

    Attributes:
        owner: The workload's API object, such as a Deployment. It is None for a pod without a controller, and
            for kinds of workload that this module does not know.
        replica_sets: The ReplicaSets of a Deployment.
        rollout: The workload's staged rollout, or None if it has no RolloutPolicy.
    """

    key: Subject
    owner: Workload | None
    pods: Sequence[core_v1.Pod]
    cron_jobs: Lister[batch_v1.CronJob]
    images: Lister[PushedImage]
    replica_sets: Sequence[apps_v1.ReplicaSet] = ()
    rollout: StagedRollout | None = None

    @property
    def active_pods(self) -> list[core_v1.Pod]:
        """The pods that have not terminated, are not being deleted, and are not on standby in a rollout."""
        pods = [pod for pod in self.pods if not _has_ended(pod) and not pod.metadata.deletion_timestamp]
        return without_parked_pods(pods)

    @property
    def reachable_pods(self) -> list[core_v1.Pod]:
        """The active pods, except those whose status may be stale because their node is not Ready."""
        return [pod for pod in self.active_pods if not outage_of(self.node_of(pod))]

    def node_of(self, pod: core_v1.Pod) -> core_v1.Node | None:
        """Return the node that a pod is bound to, if any."""
        return self.nodes.get(Key("", pod.spec.node_name))

    def is_settled(self) -> bool:
        """Return whether no problem can appear unless the workload or one of its pods changes."""
        ready, desired = self.counts()
        is_changing = any(pod.metadata.deletion_timestamp or update_condition(pod) for pod in self.pods)
        lacks_nodes = isinstance(self.owner, apps_v1.DaemonSet) and not self.pods
        is_rejected = any(map(_is_rejected, self.replica_sets))
        return ready >= max(desired, len(self.active_pods)) and not (
            is_changing or lacks_nodes or is_rejected
        )

    def counts(self) -> tuple[int, int]:
        """Return the workload's number of ready pods and its number of desired pods."""
        owner = self.owner
        active = self.active_pods
        ready = sum(not_ready_since(pod) is None for pod in active)
        if isinstance(owner, apps_v1.DaemonSet):
            # As in Kubernetes, desiredNumberScheduled excludes NotReady nodes, but their pods still count as
            # desired.
            return ready, max(owner.status.desired_number_scheduled if owner.status else 0, len(active))
        if isinstance(owner, batch_v1.Job):
            is_idle = owner.spec.suspend or owner.spec.parallelism == 0 or _job_condition(owner, "Complete")
            return ready, 0 if is_idle else max(len(active), 1)
        return ready, len(active) if owner is None else owner.spec.replicas or 0


def plan_problem(workload: ObservedWorkload) -> Problem | None:
    """Return the most specific problem of a workload.

    Return None if the workload is healthy or may still be starting.
    """
    owner = workload.owner
    if owner is not None and owner.metadata.deletion_timestamp:
        found = _termination_problem(workload)
    elif isinstance(owner, batch_v1.Job) and (failed := _job_condition(owner, "Failed")):
        found = _job_failure(workload, owner, condition=failed)
    else:
        found = (
            _pod_failure(workload)
            or _container_problem(workload)
            or _creation_problem(workload)
            or _rollout_problem(workload)
            or _node_problem(workload)
            or _termination_problem(workload)
            or _waiting_problem(workload)
        )
    return _completed(workload, found) if found else None


def _rollout_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if the workload's current pod template is not rolled out, unless the owner aborted it.

    The pods are healthy in this case, so nothing else would show that they run an older version.
    """
    rollout = workload.rollout
    if rollout is None or workload.owner is None:
        return None
    status = rollout.status
    is_current = status.workload_generation == workload.owner.metadata.generation
    is_aborted = status.phase == "RolledBack" and rollout.spec.aborted_revision == status.revision
    if not is_current or is_aborted or status.phase not in {"RolledBack", "Blocked"}:
        return None
    return Problem(
        reason="RolloutBlocked" if status.phase == "Blocked" else "RolloutRolledBack",
        message=status.message,
        since=status.started_at or rollout.metadata.creation_timestamp,
        values={"rollout": rollout_name(workload.key.kind, workload.key.name)},
        nodes=tuple(node.name for node in status.nodes if node.state == "Failed"),
    )


def _container_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a workload problem if its containers cannot be created or keep exiting."""
    failing = [found for pod in workload.reachable_pods if (found := running_failure(pod, now=workload.now))]
    if not failing:
        return None
    pushed = (each for each in workload.images if each.metadata.namespace == workload.key.namespace)
    failure = _with_stall_note(workload, with_pushes(failing[0], pushed))
    return replace(failure, nodes=tuple(each.values["node"] for each in failing))


def _termination_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if a Ready node does not remove a deleted pod. Finalizers have their own check."""
    for pod in workload.pods:
        meta = pod.metadata
        # The node sets the grace period to 0 when it is done. The timestamp includes the grace period.
        if not meta.deletion_grace_period_seconds or (node := workload.node_of(pod)) is None:
            continue
        status, ready_at = status_of(node)
        deadline = max(
            parse_time(meta.deletion_timestamp), parse_time(ready_at) + meta.deletion_grace_period_seconds
        )
        if status == "Ready" and workload.now - deadline > STARTUP_GRACE_SECONDS:
            name = node.metadata.name
            message = f"Node {name} has not removed the pod {meta.name}, although its grace period has ended."
            return Problem(
                reason="PodStuckTerminating",
                message=message,
                since=meta.deletion_timestamp,
                nodes=(name,),
                values={"node": name},
            )
    return None


def _waiting_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if pods cannot be scheduled, or take too long to become ready or to be changed."""
    if failure := _scheduling_failure(workload) or _missing_pods(workload):
        return _with_stall_note(workload, failure)
    delays = [found for pod in workload.reachable_pods if (found := _delay(workload, pod))]
    failures = (_with_stall_note(workload, each) for each in delays if each.severity != "Info")
    failure = next(failures, None) or _stalled_rollout(workload) or next(iter(delays), None)
    nodes = tuple(each.values.get("node", "") for each in delays)
    return replace(failure, nodes=nodes) if failure else None


def _completed(workload: ObservedWorkload, problem: Problem) -> Problem:
    """Add the subject, the possible causes, and the values that all problems of workloads have."""
    key = workload.key
    ready, desired = workload.counts()
    values = {**problem.values, "ready": str(ready), "desired": str(desired)}
    pod = values.pop("pod", "")
    values["target"] = f"pod/{pod}" if pod else f"{key.kind.lower()}/{key.name}"
    names = tuple(sorted(set(filter(None, problem.nodes)))[:MAX_NODES])
    host = Subject.node(values.get("node", ""))
    causes = {
        "NodesUnavailable": (host,),
        NODE_NOT_READY: tuple(map(Subject.node, names)),
        "VolumeNodeUnavailable": (host,),
        "VolumeNodeRemoved": (Subject("Volume", key.namespace, values.get("claim", "")),),
    }
    if node := workload.nodes.get(Key("", host.name)):
        values["architecture"] = printable(node.metadata.labels.get("kubernetes.io/arch", ""))
        if has_condition(node.status.conditions, f"{AGENT_PROBLEM_PREFIX}RuntimeFailing"):
            causes["PodNotReady"] = (host,)
    image = values.get("image")
    return replace(
        problem,
        message=printable(problem.message, MAX_MESSAGE).strip(),
        subject=key,
        values=values,
        nodes=names,
        caused_by=causes.get(problem.reason, (image_subject(key.namespace, image),) if image else ()),
    )


def _has_ended(pod: core_v1.Pod) -> bool:
    return pod.status.phase in TERMINAL_PHASES


def _job_condition(job: batch_v1.Job, kind: str) -> batch_v1.JobCondition | None:
    return next((each for each in job.status.conditions if (each.type, each.status) == (kind, "True")), None)


def _job_failure(
    workload: ObservedWorkload, job: batch_v1.Job, *, condition: batch_v1.JobCondition
) -> Problem | None:
    """Return the failure of a Job, unless a later run of its CronJob has succeeded."""
    since = condition.last_transition_time
    for owner in job.metadata.owner_references:
        cron_job = (
            workload.cron_jobs.get(Key(workload.key.namespace, owner.name))
            if owner.kind == "CronJob"
            else None
        )
        if cron_job is not None and cron_job.status.last_successful_time >= since:
            return None
    message = f"{condition.message.rstrip('.')}."
    if condition.reason == "DeadlineExceeded":
        return Problem(reason="DeadlineExceeded", message=message, since=since)
    for pod in reversed(workload.pods):
        if container := _container_with_log(workload, pod):
            return Problem(
                reason="Failed",
                message=message,
                since=since,
                values={"pod": pod.metadata.name, "container": container},
            )
    return Problem(reason="Terminated", message=message, since=since)


def _pod_failure(workload: ObservedWorkload) -> Problem | None:
    """Return why a pod without a controller is in the Failed phase, or None for other workloads."""
    pod = next(iter(workload.pods), None) if workload.key.kind == "Pod" else None
    if pod is None or pod.status.phase != "Failed" or pod.metadata.deletion_timestamp:
        return None
    container = "" if pod.status.reason else _container_with_log(workload, pod)
    cause = "Failed" if container else "Terminated"
    if pod.status.reason in {"Evicted", "DeadlineExceeded"}:
        cause = pod.status.reason
    elif pod.status.reason and not pod.status.container_statuses:
        cause = "RejectedByNode"
    return Problem(
        reason=cause,
        message=pod.status.message or "A container exited with an error.",
        since=not_ready_since(pod) or pod.metadata.creation_timestamp,
        values={"pod": pod.metadata.name, "container": container},
    )


def _container_with_log(workload: ObservedWorkload, pod: core_v1.Pod) -> str:
    """Return the name of a failed container whose log can be read, or "" if there is none."""
    if pod.metadata.deletion_timestamp or outage_of(workload.node_of(pod)):
        return ""
    failed = {
        each.name
        for each in (*pod.status.init_container_statuses, *pod.status.container_statuses)
        if each.state and each.state.terminated and each.state.terminated.exit_code and each.container_id
    }
    return next(
        (each.name for each in (*pod.spec.init_containers, *pod.spec.containers) if each.name in failed), ""
    )


def _is_rejected(replica_set: apps_v1.ReplicaSet) -> bool:
    return bool(replica_set.status and find_condition(replica_set.status.conditions, "ReplicaFailure"))


def _creation_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if the API server rejects the workload's pods."""
    owner = workload.owner
    if owner is None:
        return None
    if isinstance(owner, apps_v1.Deployment):
        creators = [each.metadata.uid for each in workload.replica_sets if _is_rejected(each)]
    else:
        lacks_pods = sum(not _has_ended(pod) for pod in workload.pods) < workload.counts()[1]
        creators = [owner.metadata.uid] if lacks_pods else []
    # The condition ReplicaFailure keeps the first error, so only the events have the current one.
    events = (each for uid in creators for each in workload.warnings(uid) if each.reason == "FailedCreate")
    if (event := next(events, None)) is None:
        return None
    cause = cause_of_event(event) or "FailedCreate"
    message = event.message.removeprefix(COMBINED)
    return Problem(reason=cause, message=message, since=event.first_timestamp)


def _node_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a workload problem if its pods are not ready because their nodes are NotReady.

    Static pods are ignored.
    """
    ready, desired = workload.counts()
    nodes = {
        node.metadata.name: node
        for pod in workload.pods
        if not _has_ended(pod)
        and not is_mirror_pod(pod)
        and (node := workload.node_of(pod))
        and outage_of(node)
    }
    if ready >= desired or not nodes:
        return None
    first = min(nodes)
    message = (
        f"Node {first} is not ready."
        if len(nodes) == 1
        else f"Node {first} and {len(nodes) - 1} more are not ready."
    )
    return Problem(
        reason=NODE_NOT_READY,
        message=message,
        since=status_of(nodes[first])[1],
        nodes=tuple(nodes),
        values={"node": first},
    )


def _scheduling_failure(workload: ObservedWorkload) -> Problem | None:
    pending = (pod for pod in workload.active_pods if not pod.spec.node_name)
    return next(filter(None, (scheduling_failure(pod, workload) for pod in pending)), None)


def _stalled_rollout(workload: ObservedWorkload) -> Problem | None:
    conditions = workload.owner.status.conditions if isinstance(workload.owner, apps_v1.Deployment) else ()
    stall = next((each for each in conditions if each.reason == "ProgressDeadlineExceeded"), None)
    if stall is None:
        return None
    pod = next((each.metadata.name for each in workload.active_pods if not_ready_since(each)), "")
    return Problem(
        reason="RolloutStalled", message=stall.message, since=stall.last_transition_time, values={"pod": pod}
    )


def _with_stall_note(workload: ObservedWorkload, failure: Problem) -> Problem:
    """Add to the failure of a pod that it holds up an update."""
    name = failure.values.get("pod")
    if any(pod.metadata.name == name and _blocks_update(workload, pod) for pod in workload.pods):
        message = f"Pod {name} still has an earlier template. {failure.message}"
        return restated(failure, "UpdateBlockedByPod", message, image="")
    if _stalled_rollout(workload) is None:
        return failure
    return replace(failure, message=f"The rollout has stalled. {failure.message}")


def _blocks_update(workload: ObservedWorkload, pod: core_v1.Pod) -> bool:
    """Return whether a StatefulSet waits for an outdated pod to become ready before it replaces any pod."""
    owner = workload.owner
    if not isinstance(owner, apps_v1.StatefulSet) or owner.status is None or workload.rollout:
        return False
    rolling = owner.spec.update_strategy.rolling_update if owner.spec.update_strategy else None
    is_outdated = pod.metadata.labels.get("controller-revision-hash") != owner.status.update_revision
    return bool(is_outdated and not_ready_since(pod) and not (rolling and rolling.partition))


def _delay(workload: ObservedWorkload, pod: core_v1.Pod) -> Problem | None:
    """Return what a pod has long been waiting for, which is its start or the images of an update."""
    node = workload.node_of(pod)
    if pod.spec.node_name and node is None and pod.status.phase == "Pending":
        message = f"The pod's nodeName is {pod.spec.node_name}, which is not in the cluster."
        return Problem(reason="NoMatchingNode", message=message, since=pod.metadata.creation_timestamp)
    # After an outage, the pod's status is stale until its node has reported it again.
    if node is not None and workload.now - parse_time(status_of(node)[1]) < GRACE_SECONDS:
        return None
    if failure := slow_start(pod, workload.warnings(pod.metadata.uid), now=workload.now):
        return failure.with_values(node=pod.spec.node_name)
    update = update_condition(pod)
    if update and update.reason in {DOWNLOADING, DOWNLOAD_DEFERRED}:
        since = update.last_transition_time
        if workload.now - parse_time(since) > STARTUP_GRACE_SECONDS:
            return Problem(
                reason="UpdateDownloading",
                message=update.message,
                since=since,
                values={"pod": pod.metadata.name},
            )
    return None


def _missing_pods(workload: ObservedWorkload) -> Problem | None:
    """Return a failure if a workload has no pods, although the API server has rejected none."""
    owner = workload.owner
    if owner is None or workload.pods:
        return None
    since = owner.metadata.creation_timestamp
    if workload.now - parse_time(since) <= STARTUP_GRACE_SECONDS:
        return None
    if workload.counts()[1]:
        return Problem(reason="FailedCreate", message="No pod has been created.", since=since)
    if isinstance(owner, apps_v1.DaemonSet):
        return selection_failure(owner.spec.template.spec, list(workload.nodes), since=since)
    return None
