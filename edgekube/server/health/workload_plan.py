"""Decide whether a workload has a problem, and which cause to report if it has several.

The functions in this module do no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from edgekube.api.edge.node_conditions import NODE_NOT_READY
from edgekube.api.edge.pod_readiness import outage_of
from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.plan import status_of
from edgekube.server.health.pod_failures import (
    MAX_MESSAGE,
    Failure,
    WorkloadKey,
    match_cause,
    not_ready_since,
    printable,
    running_failure,
    without_parked_pods,
)
from edgekube.server.health.scheduling_failures import ObservedCluster, scheduling_failure

Workload = apps_v1.Deployment | apps_v1.StatefulSet | apps_v1.DaemonSet | batch_v1.Job
STARTUP_GRACE_SECONDS = 300.0
"""The time after which a workload that is not ready for an unknown reason is reported.

Until then, it may still be starting.
"""
MAX_NODES = 100
_ADMISSION_CAUSES = {
    "QuotaExceeded": "exceeded quota",
    "QuotaRequiresResources": "failed quota",
    "LimitRangeViolated": "usage per|request ratio per",
    "PodSecurityViolated": "violates podsecurity",
    "ServiceAccountMissing": "looking up service account",
    "WebhookUnavailable": "failed calling webhook",
    "PolicyDenied": "denied (the )?request",
}
"""The messages with which the API server rejects a pod, as patterns for `match_cause`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedWorkload:
    """The cluster state that is needed to find out whether one workload has a problem.

    Attributes:
        owner: The workload's API object, such as a Deployment. It is None for a pod without a controller, and
            for kinds of workload that this module does not know.
        warnings: Returns the Warning events of the object with a given UID, newest first.
        now: The current time in Unix seconds.
        rollout: The workload's staged rollout, or None if it has no RolloutPolicy.
    """

    key: WorkloadKey
    owner: Workload | None
    pods: Sequence[core_v1.Pod]
    nodes: Lister[core_v1.Node]
    claims: Lister[core_v1.PersistentVolumeClaim]
    volumes: Lister[core_v1.PersistentVolume]
    cron_jobs: Lister[batch_v1.CronJob]
    warnings: Callable[[str], Sequence[core_v1.Event]]
    now: float
    rollout: StagedRollout | None = None

    @property
    def active_pods(self) -> list[core_v1.Pod]:
        """The pods that have not terminated, are not being deleted, and are not on standby in a rollout."""
        pods = [pod for pod in self.pods if not _has_ended(pod) and not pod.metadata.deletion_timestamp]
        return without_parked_pods(pods)

    def node_of(self, pod: core_v1.Pod) -> core_v1.Node | None:
        """Return the node that a pod is bound to, if any."""
        return self.nodes.get(Key("", pod.spec.node_name))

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
    if workload.owner is not None and workload.owner.metadata.deletion_timestamp:
        return None
    if isinstance(workload.owner, batch_v1.Job) and (failed := _job_condition(workload.owner, "Failed")):
        failure = _job_failure(workload, workload.owner, condition=failed)
        return _problem(workload, failure) if failure else None
    if failure := _pod_failure(workload):
        return _problem(workload, failure)
    return (
        _container_problem(workload)
        or _creation_problem(workload)
        or _rollout_problem(workload)
        or _node_problem(workload)
        or _waiting_problem(workload)
    )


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
    failure = Failure(
        type="RolloutBlocked" if status.phase == "Blocked" else "RolloutRolledBack",
        message=status.message,
        since=status.started_at or rollout.metadata.creation_timestamp,
    )
    return _problem(workload, failure, nodes=[node.name for node in status.nodes if node.state == "Failed"])


def _container_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a workload problem if its pods fail on nodes that are Ready.

    Pods on nodes that are not Ready are ignored, because their status may be stale.
    """
    failing = [
        (pod.spec.node_name, found)
        for pod in workload.active_pods
        if pod.spec.node_name
        and not outage_of(workload.node_of(pod))
        and (found := running_failure(pod, workload.warnings(pod.metadata.uid), now=workload.now))
    ]
    if not failing:
        return None
    return _problem(workload, _with_stall_note(workload, failing[0][1]), nodes=[node for node, _ in failing])


def _waiting_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if pods cannot be scheduled, or if they take too long to become ready."""
    if failure := _scheduling_failure(workload):
        return _problem(workload, _with_stall_note(workload, failure))
    if failure := _stalled_rollout(workload) or _slow_start(workload):
        nodes = [pod.spec.node_name for pod in workload.pods if pod.metadata.name == failure.pod]
        return _problem(workload, failure, nodes=nodes)
    return None


def _problem(workload: ObservedWorkload, failure: Failure, *, nodes: Sequence[str] = ()) -> Problem:
    namespace, kind, name = workload.key
    ready, desired = workload.counts()
    names = tuple(sorted(set(filter(None, nodes)))[:MAX_NODES])
    causes = {
        NODE_NOT_READY: tuple(map(Subject.node, names)),
        "VolumeNodeUnavailable": (Subject.node(failure.node),),
        "VolumeNodeRemoved": (Subject(kind="Volume", namespace=namespace, name=failure.claim),),
    }
    return Problem(
        reason=failure.type,
        message=printable(failure.message, MAX_MESSAGE).strip(),
        subject=Subject(kind=kind, namespace=namespace, name=name),
        values={
            "target": f"pod/{failure.pod}" if failure.pod else f"{kind.lower()}/{name}",
            "container": failure.container,
            "claim": failure.claim,
            "node": failure.node,
            "rollout": rollout_name(kind, name),
            "ready": str(ready),
            "desired": str(desired),
        },
        since=failure.since,
        nodes=names,
        caused_by=causes.get(failure.type, ()),
    )


def _has_ended(pod: core_v1.Pod) -> bool:
    return pod.status.phase in TERMINAL_PHASES


def _job_condition(job: batch_v1.Job, kind: str) -> batch_v1.JobCondition | None:
    return next((each for each in job.status.conditions if (each.type, each.status) == (kind, "True")), None)


def _job_failure(
    workload: ObservedWorkload, job: batch_v1.Job, *, condition: batch_v1.JobCondition
) -> Failure | None:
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
        return Failure(type="DeadlineExceeded", message=message, since=since)
    for pod in reversed(workload.pods):
        if container := _container_with_log(workload, pod):
            return Failure(
                type="Failed", message=message, since=since, pod=pod.metadata.name, container=container
            )
    return Failure(type="Terminated", message=message, since=since)


def _pod_failure(workload: ObservedWorkload) -> Failure | None:
    """Return why a pod without a controller is in the Failed phase, or None for other workloads."""
    pod = next(iter(workload.pods), None) if workload.key.kind == "Pod" else None
    if pod is None or pod.status.phase != "Failed" or pod.metadata.deletion_timestamp:
        return None
    container = "" if pod.status.reason else _container_with_log(workload, pod)
    cause = "Failed" if container else "Terminated"
    if pod.status.reason in {"Evicted", "DeadlineExceeded"}:
        cause = pod.status.reason
    elif pod.status.message.startswith("Pod was rejected"):
        cause = "RejectedByNode"
    return Failure(
        type=cause,
        message=pod.status.message or "A container exited with an error.",
        since=not_ready_since(pod) or pod.metadata.creation_timestamp,
        pod=pod.metadata.name,
        container=container,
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


def _creation_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if the API server rejects the workload's pods."""
    owner = workload.owner
    refusals = []
    if isinstance(owner, apps_v1.Deployment):
        refusals = [
            (each.message, each.last_transition_time)
            for each in owner.status.conditions
            if (each.type, each.status) == ("ReplicaFailure", "True")
        ]
    elif owner is not None and sum(not _has_ended(pod) for pod in workload.pods) < workload.counts()[1]:
        # The other controllers report the error only as an event.
        events = workload.warnings(owner.metadata.uid)
        refusals = [(each.message, each.first_timestamp) for each in events if each.reason == "FailedCreate"]
    if not refusals:
        return None
    message, since = refusals[0]
    cause = match_cause(message, _ADMISSION_CAUSES, "FailedCreate")
    return _problem(workload, Failure(type=cause, message=message, since=since))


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
    failure = Failure(type=NODE_NOT_READY, message=message, since=status_of(nodes[first])[1], node=first)
    return _problem(workload, failure, nodes=list(nodes))


def _scheduling_failure(workload: ObservedWorkload) -> Failure | None:
    cluster = ObservedCluster(
        nodes=workload.nodes,
        claims=workload.claims,
        volumes=workload.volumes,
        warnings=workload.warnings,
        now=workload.now,
    )
    pending = (pod for pod in workload.active_pods if not pod.spec.node_name)
    return next(filter(None, (scheduling_failure(pod, cluster) for pod in pending)), None)


def _stalled_rollout(workload: ObservedWorkload) -> Failure | None:
    conditions = workload.owner.status.conditions if isinstance(workload.owner, apps_v1.Deployment) else ()
    stall = next((each for each in conditions if each.reason == "ProgressDeadlineExceeded"), None)
    if stall is None:
        return None
    pod = next((each.metadata.name for each in workload.active_pods if not_ready_since(each)), "")
    return Failure(type="RolloutStalled", message=stall.message, since=stall.last_transition_time, pod=pod)


def _with_stall_note(workload: ObservedWorkload, failure: Failure) -> Failure:
    if _stalled_rollout(workload) is None:
        return failure
    return replace(failure, message=f"The rollout has stalled. {failure.message}")


def _slow_start(workload: ObservedWorkload) -> Failure | None:
    """Return a failure if a pod has been unready for too long, or if the workload still has no pods.

    The limit is `STARTUP_GRACE_SECONDS`. Pods on nodes that have an outage are ignored. Return None if
    neither case applies.
    """
    active = workload.active_pods
    for pod in active:
        since = not_ready_since(pod)
        if (
            since
            and workload.now - parse_time(since) > STARTUP_GRACE_SECONDS
            and not outage_of(workload.node_of(pod))
        ):
            reason = next((each.message for each in workload.warnings(pod.metadata.uid)), "")
            message = f"Pod {pod.metadata.name} has not been ready for more than five minutes. {reason}"
            return Failure(type="PodNotReady", message=message, since=since, pod=pod.metadata.name)
    if workload.owner is None or workload.pods or not workload.counts()[1]:
        return None
    since = workload.owner.metadata.creation_timestamp
    if workload.now - parse_time(since) <= STARTUP_GRACE_SECONDS:
        return None
    return Failure(type="FailedCreate", message="No pod has been created.", since=since)
