"""Find the problems of a workload. Independent ones are all reported, because each can be silenced.

The functions in this module do no I/O.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from edgekube.api.edge.host_changes import failure_of, is_carrier
from edgekube.api.edge.node_conditions import AGENT_PROBLEM_PREFIX, NODE_NOT_READY
from edgekube.api.edge.pod_readiness import outage_of
from edgekube.api.edge.pod_rollouts import (
    DOWNLOAD_BLOCKED,
    only_downloads,
    update_of,
)
from edgekube.api.edge.pushed_images import PushedImage
from edgekube.api.edge.staged_rollouts import (
    CATCH_UP_FAILED,
    CATCH_UP_OBSTACLES,
    NO_USABLE_NODE,
    NODE_LOST,
    rollout_name,
)
from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_refused, is_rejected
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1
from edgekube.client.control.events import COMBINED
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.problems.catalog import CATALOG
from edgekube.server.health.container_failures import (
    STARTUP_GRACE_SECONDS,
    describe_end,
    observe_probes,
    overdue_probe,
    running_failures,
    slow_start,
)
from edgekube.server.health.cron_failures import of_cron_job
from edgekube.server.health.download_failures import download_problem
from edgekube.server.health.image_failures import image_subject, with_pushes
from edgekube.server.health.plan import seconds_in_status, status_of
from edgekube.server.health.pod_failures import (
    GRACE_SECONDS,
    cause_of_event,
    not_ready_since,
    printable,
    restated,
    service_selects,
    without_parked_pods,
)
from edgekube.server.health.scheduling_failures import (
    ObservedCluster,
    has_reported,
    scheduling_failure,
    selection_failure,
)
from edgekube.server.health.setbacks import Setback

ReplicaSet = apps_v1.ReplicaSet | core_v1.ReplicationController
Workload = apps_v1.Deployment | apps_v1.StatefulSet | apps_v1.DaemonSet | batch_v1.Job | ReplicaSet
FAILED_ATTEMPTS = 3
"""A Job is reported after this many failed pods in a row, because its backoffLimit can take ten minutes."""
INTERRUPTED = 130
"""The exit code after Ctrl+C."""
MAX_UNREPORTED_SECONDS = 100.0
"""The longest outage without a problem. Otherwise, each new pod would extend it by its own grace period."""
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
        is_namespace_terminating: Whether the workload's namespace is being deleted. That removes the pods
            first, so the workload exists for a while without them and without a deletion timestamp.
        setbacks: The recent streaks of lost pods since the last change of the workload's spec.
        unreported_since: The previous result of `unreported_since`.
        failing_probes: The previous result of `failing_probes`.
    """

    key: Subject
    owner: Workload | None
    pods: Sequence[core_v1.Pod]
    cron_jobs: Lister[batch_v1.CronJob]
    images: Lister[PushedImage]
    replica_sets: Sequence[apps_v1.ReplicaSet] = ()
    services: Iterable[core_v1.Service] = ()
    rollout: StagedRollout | None = None
    is_namespace_terminating: bool = False
    setbacks: Sequence[Setback] = ()
    unreported_since: float | None = None
    failing_probes: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    @property
    def active_pods(self) -> list[core_v1.Pod]:
        """The pods that have not terminated, are not being deleted, and are not on standby in a rollout."""
        pods = [pod for pod in self.pods if not _has_ended(pod) and not pod.metadata.deletion_timestamp]
        return without_parked_pods(pods)

    @property
    def reachable_pods(self) -> list[core_v1.Pod]:
        """The active pods, except those whose status may be stale because their node is not Ready."""
        return [pod for pod in self.active_pods if not outage_of(self.node_of(pod))]

    @property
    def cron_job(self) -> batch_v1.CronJob | None:
        """The CronJob of a Job, if it has one."""
        owners = self.owner.metadata.owner_references if self.owner else ()
        name = next((each.name for each in owners if each.kind == "CronJob"), "")
        return self.cron_jobs.get(Key(self.key.namespace, name))

    def node_of(self, pod: core_v1.Pod) -> core_v1.Node | None:
        """Return the node that a pod is bound to, if any."""
        return self.nodes.get(Key("", pod.spec.node_name))

    def is_settled(self) -> bool:
        """Return whether no problem can appear unless the workload or one of its pods changes."""
        ready, desired = self.counts()
        is_changing = any(pod.metadata.deletion_timestamp or update_of(pod) for pod in self.pods)
        lacks_nodes = isinstance(self.owner, apps_v1.DaemonSet) and not self.pods
        cannot_create = any(map(_cannot_create, self.replica_sets))
        return ready >= max(desired, len(self.active_pods)) and not (
            is_changing or lacks_nodes or cannot_create or self.setbacks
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


def plan_problems(workload: ObservedWorkload) -> list[Problem]:
    """Return one problem for each reason. A workload that is healthy or may still be starting has none."""
    groups: dict[str, list[Problem]] = {}
    for each in filter(None, (*_findings(workload), _termination_problem(workload))):
        groups.setdefault(each.reason, []).append(each)
    problems = [_completed(workload, group) for group in groups.values()]
    cron_job = workload.cron_job
    return of_cron_job(cron_job, problems) if cron_job else problems


def unreported_since(workload: ObservedWorkload, problems: Sequence[Problem]) -> float | None:
    """Return the Unix time since which no pod has been ready without a known cause, or else None."""
    has_cause = any(each.severity != "Info" and each.reason != "PodNotReady" for each in problems)
    return (workload.unreported_since or workload.now) if _is_down(workload) and not has_cause else None


def failing_probes(workload: ObservedWorkload) -> dict[str, dict[str, float]]:
    """Return the results of `observe_probes` by pod UID. A long outage of a node resets those of its pods."""
    found = {}
    for pod in filter(not_ready_since, workload.active_pods):
        node = workload.node_of(pod)
        if node and outage_of(node) and seconds_in_status(node, workload.now) >= GRACE_SECONDS:
            continue
        uid = pod.metadata.uid
        if times := observe_probes(pod, workload.failing_probes.get(uid, {}), now=workload.now):
            found[uid] = times
    return found


def _is_down(workload: ObservedWorkload) -> bool:
    ready, desired = workload.counts()
    return not isinstance(workload.owner, batch_v1.Job | None) and ready == 0 < desired


def _long_outage(workload: ObservedWorkload) -> Problem | None:
    since = workload.unreported_since
    pod = next(iter(workload.reachable_pods), None)
    if not (since and pod and _is_down(workload)) or workload.now - since < MAX_UNREPORTED_SECONDS:
        return None
    if is_carrier(pod.metadata):
        return None  # The pod serves nothing, and its rollout limits the time for a change.
    return Problem(
        reason="PodNotReady",
        message=f"No pod has become ready, and pod {pod.metadata.name} is still starting.",
        since=format_time(since),
        values={"pod": pod.metadata.name},
    )


def _findings(workload: ObservedWorkload) -> Iterator[Problem | None]:
    owner = workload.owner
    if workload.is_namespace_terminating or (owner is not None and owner.metadata.deletion_timestamp):
        return
    if isinstance(owner, batch_v1.Job):
        yield _job_failure(workload, owner)
        if _job_condition(owner, "Failed"):
            return
    found = [
        *(each for pod in workload.reachable_pods for each in _pod_problems(workload, pod)),
        *(each.problem(workload.now) for each in workload.setbacks if owner or workload.pods),
        _pod_failure(workload),
        _creation_problem(workload) or _missing_pods(workload),
        _rollout_problem(workload),
        _node_problem(workload),
    ]
    if failures := [each for each in found if each and each.severity != "Info"]:
        yield from failures
    else:
        yield _stalled_rollout(workload) or next(filter(None, found), None) or _long_outage(workload)


def _pod_problems(workload: ObservedWorkload, pod: core_v1.Pod) -> list[Problem]:
    """Return why a pod has no node, why its containers fail, or else what it is waiting for."""
    if (cause := failure_of(pod.metadata, pod.status)) and not_ready_since(pod):
        return [_host_failure(pod, cause)]
    unplaced = None if pod.spec.node_name else scheduling_failure(pod, workload)
    if unplaced and _awaits_new_node(workload, pod, failure=unplaced):
        return []
    failures = running_failures(pod, now=workload.now)
    delay = unplaced or _delay(workload, pod, failing={each.values["container"] for each in failures})
    since = workload.failing_probes.get(pod.metadata.uid)
    if since and not failures and (delay is None or delay.severity == "Info"):
        delay = overdue_probe(pod, since, now=workload.now) or delay
    found = [*failures, delay] if not failures or (delay and delay.reason == "ProbeFailed") else failures
    return [
        replace(
            _with_stall_note(workload, pod, failure=_in_context(workload, pod, failure=each)),
            nodes=(pod.spec.node_name,),
        )
        for each in found
        if each
    ]


def _awaits_new_node(workload: ObservedWorkload, pod: core_v1.Pod, *, failure: Problem) -> bool:
    """Return whether a DaemonSet only lacks the pod of a joining node, which has its own problem."""
    node = workload.nodes.get(Key("", failure.values.get("node", "")))
    if workload.key.kind != "DaemonSet" or node is None or has_reported(node):
        return False
    return is_carrier(pod.metadata) or not _is_down(workload)


def _host_failure(pod: core_v1.Pod, cause: str) -> Problem:
    return Problem(
        reason="RolloutBlocked",
        message=f"Node {pod.spec.node_name} cannot apply a change: {cause}",
        since=pod.metadata.creation_timestamp,
        variant="HostChange",
        values={"pod": pod.metadata.name},
        nodes=(pod.spec.node_name,),
    )


def _in_context(workload: ObservedWorkload, pod: core_v1.Pod, *, failure: Problem) -> Problem:
    """Correct the failure of a container with what Services and the workload's other pods show."""
    meta = pod.metadata
    if failure.reason == "ContainerRepeats" and any(service_selects(each, pod) for each in workload.services):
        failure = replace(failure, reason="ContainerCompletes")
    if "SharedWithOldPod" in CATALOG[failure.reason].variants and (own := _lockable(pod)):
        for other in workload.pods:
            is_other_revision = other.metadata.owner_references != meta.owner_references
            is_old = is_other_revision and other.metadata.creation_timestamp <= meta.creation_timestamp
            if is_old and not not_ready_since(other) and (shared := own & _lockable(other)):
                message = f"{failure.message} The old pod {other.metadata.name} also uses {min(shared)}."
                return replace(failure, message=message, variant="SharedWithOldPod")
    return failure


def _lockable(pod: core_v1.Pod) -> set[str]:
    """Describe the resources of a pod that a program can occupy for itself."""
    spec = pod.spec
    found = {f"the network of {spec.node_name}"} if spec.host_network else set()
    mounts = (mount for each in (*spec.init_containers, *spec.containers) for mount in each.volume_mounts)
    writable = {each.name for each in mounts if not each.read_only}
    for volume in (each for each in spec.volumes if each.name in writable):
        if volume.persistent_volume_claim:
            found.add(f"the claim {volume.persistent_volume_claim.claim_name}")
        elif volume.host_path:
            found.add(f"{volume.host_path.path} on {spec.node_name}")
        elif volume.nfs:
            found.add(f"{volume.nfs.path} on {volume.nfs.server}")
    return found


def _rollout_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if the workload's current pod template is not rolled out, unless the owner aborted it.

    The pods are healthy in this case, so nothing else would show that they run an older version.
    """
    rollout = workload.rollout
    if rollout is None or workload.owner is None:
        return None
    status = rollout.status
    if status.reason == DOWNLOAD_BLOCKED:
        return None  # The problem of the pod has the exact cause.
    is_scaled_to_zero = not (isinstance(workload.owner, apps_v1.DaemonSet) or workload.counts()[1])
    if status.reason == NO_USABLE_NODE and is_scaled_to_zero:
        return None  # The waves continue when the owner scales it up.
    is_current = status.workload_generation == workload.owner.metadata.generation
    is_aborted = (
        status.phase == "RolledBack"
        and rollout.spec.aborted_revision == status.revision
        and status.reason != CATCH_UP_FAILED
    )
    is_blocked = status.phase == "Blocked" or (
        status.phase == "Complete" and status.reason in CATCH_UP_OBSTACLES
    )
    if not is_current or is_aborted or not (is_blocked or status.phase == "RolledBack"):
        return None
    return Problem(
        reason="RolloutBlocked" if is_blocked else "RolloutRolledBack",
        message=status.message,
        since=status.started_at or rollout.metadata.creation_timestamp,
        values={"rollout": rollout_name(workload.key.kind, workload.key.name)},
        nodes=tuple(node.name for node in status.nodes if node.state == "Failed"),
    )


def _termination_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if a Ready node does not remove a deleted pod. Finalizers have their own check."""
    for pod in workload.pods:
        meta = pod.metadata
        # The node sets the grace period to 0 when it is done. The timestamp includes the grace period.
        if not meta.deletion_grace_period_seconds or (node := workload.node_of(pod)) is None:
            continue
        status, _ = status_of(node)
        ready_at = workload.now - seconds_in_status(node, workload.now)
        deadline = max(parse_time(meta.deletion_timestamp), ready_at + meta.deletion_grace_period_seconds)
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


def _completed(workload: ObservedWorkload, alike: Sequence[Problem]) -> Problem:
    """Combine the problems with one reason. Add the subject, the possible causes and the common values."""
    key = workload.key
    problem = with_pushes(
        alike[0], (each for each in workload.images if each.metadata.namespace == key.namespace)
    )
    ready, desired = workload.counts()
    values = dict(problem.values)
    # These counts make the subject a workload that is not ready, which a download pod is not.
    if not any(map(only_downloads, workload.pods)):
        values |= {"ready": str(ready), "desired": str(desired)}
    pod = values.pop("pod", "")
    values["target"] = f"pod/{pod}" if pod else f"{key.kind.lower()}/{key.name}"
    names = tuple(sorted({name for each in alike for name in each.nodes if name})[:MAX_NODES])
    host = Subject.node(values.get("node", ""))
    causes = {
        "DaemonSetWithoutNodes": (key,),
        "Evicted": (host,),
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


def _job_failure(workload: ObservedWorkload, job: batch_v1.Job) -> Problem | None:
    """Return a problem if a Job has failed, or if its pods keep failing."""
    if condition := _job_condition(job, "Failed"):
        since = condition.last_transition_time
        message = f"{condition.message.rstrip('.')}."
        if condition.reason == "DeadlineExceeded":
            return Problem(reason="DeadlineExceeded", message=message, since=since)
    elif workload.counts()[1] and _keeps_failing(workload, FAILED_ATTEMPTS * (job.spec.parallelism or 1)):
        since = job.metadata.creation_timestamp
        message = f"The pods of Job {job.metadata.name} keep failing."
    else:
        return None
    pods = sorted(workload.pods, key=_created_at, reverse=True)
    message += next((f" {describe_end(pod)}" for pod in pods if pod.status.phase == "Failed"), "")
    for pod in pods:
        if container := _container_with_log(workload, pod):
            return Problem(
                reason="Failed",
                message=message,
                since=since,
                values={"pod": pod.metadata.name, "container": container},
            )
    return Problem(reason="Terminated", message=message, since=since)


def _keeps_failing(workload: ObservedWorkload, count: int) -> bool:
    """Return whether the last `count` pods have failed, and no current one has lasted much longer."""
    ended = sorted(filter(_has_ended, workload.pods), key=_created_at)[-count:]
    if sum(pod.status.phase == "Failed" for pod in ended) < count:
        return False
    stable_seconds = STARTUP_GRACE_SECONDS + _created_at(ended[-1]) - _created_at(ended[0])
    return all(workload.now - _created_at(pod) < stable_seconds for pod in workload.active_pods)


def _created_at(pod: core_v1.Pod) -> float:
    return parse_time(pod.metadata.creation_timestamp)


def _pod_failure(workload: ObservedWorkload) -> Problem | None:
    """Return why a pod without a controller has failed, or one that its DaemonSet is slow to replace."""
    pod = next(iter(workload.pods), None) if workload.key.kind == "Pod" else None
    if workload.key.kind == "DaemonSet":
        refused = filter(is_refused, workload.pods)
        pod = next((each for each in refused if workload.now - _created_at(each) > GRACE_SECONDS), None)
    if pod is None or pod.status.phase != "Failed" or pod.metadata.deletion_timestamp:
        return None
    # The user of an interactive pod has seen its end. A shell exits with the code of its last command.
    exits = (each.state.terminated for each in pod.status.container_statuses if each.state)
    if pod.spec.containers[0].stdin or any(each and each.exit_code == INTERRUPTED for each in exits):
        return None
    container = "" if pod.status.reason else _container_with_log(workload, pod)
    cause = "Failed" if container else "Terminated"
    if pod.status.reason in {"Evicted", "DeadlineExceeded"}:
        cause = pod.status.reason
    elif is_rejected(pod.status):
        cause = "RejectedByNode"
    return Problem(
        reason=cause,
        message=describe_end(pod),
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


def _cannot_create(replica_set: apps_v1.ReplicaSet) -> bool:
    return bool(replica_set.status and find_condition(replica_set.status.conditions, "ReplicaFailure"))


def _creation_problem(workload: ObservedWorkload) -> Problem | None:
    """Return a problem if the API server rejects the workload's pods."""
    owner = workload.owner
    if owner is None:
        return None
    if isinstance(owner, apps_v1.Deployment):
        creators = [each.metadata.uid for each in workload.replica_sets if _cannot_create(each)]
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

    Static pods are ignored, and so are the carriers of host changes, which reboot their nodes.
    """
    ready, desired = workload.counts()
    nodes = {
        node.metadata.name: node
        for pod in workload.pods
        if not _has_ended(pod)
        and not (is_mirror_pod(pod) or is_carrier(pod.metadata))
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


def _stall(workload: ObservedWorkload) -> apps_v1.DeploymentCondition | None:
    conditions = workload.owner.status.conditions if isinstance(workload.owner, apps_v1.Deployment) else ()
    return next((each for each in conditions if each.reason == "ProgressDeadlineExceeded"), None)


def _stalled_rollout(workload: ObservedWorkload) -> Problem | None:
    if (stall := _stall(workload)) is None:
        return None
    pod = next((each.metadata.name for each in workload.active_pods if not_ready_since(each)), "")
    return Problem(
        reason="RolloutStalled", message=stall.message, since=stall.last_transition_time, values={"pod": pod}
    )


def _with_stall_note(workload: ObservedWorkload, pod: core_v1.Pod, *, failure: Problem) -> Problem:
    """Add to the failure of a pod that it holds up an update."""
    if failure.severity != "Info" and _blocks_update(workload, pod):
        message = f"Pod {pod.metadata.name} still has an earlier template. {failure.message}"
        return restated(failure, "UpdateBlockedByPod", message, image="", pod=pod.metadata.name)
    if _stall(workload) is None:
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


def _delay(workload: ObservedWorkload, pod: core_v1.Pod, *, failing: Container[str]) -> Problem | None:
    """Return what a pod has long been waiting for, which is its start or the images of an update."""
    node = workload.node_of(pod)
    if pod.spec.node_name and node is None and pod.status.phase == "Pending":
        message = f"The pod's nodeName is {pod.spec.node_name}, which is not in the cluster."
        return Problem(
            reason="NoMatchingNode",
            message=message,
            since=pod.metadata.creation_timestamp,
            variant="NodeName",
        )
    # After an outage, the pod's status is stale until its node has reported it again.
    if node is not None and seconds_in_status(node, workload.now) < GRACE_SECONDS:
        return None
    if node is not None and only_downloads(pod) and update_of(pod):
        return download_problem(pod, node, now=workload.now)
    if failure := slow_start(pod, workload.warnings(pod.metadata.uid), failing=failing, now=workload.now):
        return failure.with_values(node=pod.spec.node_name)
    return download_problem(pod, node, now=workload.now) if node else None


def _missing_pods(workload: ObservedWorkload) -> Problem | None:
    """Return a failure if a workload has no pods, although the API server has rejected none."""
    owner = workload.owner
    if owner is None or workload.pods or (isinstance(owner, apps_v1.Deployment) and owner.spec.paused):
        return None
    if workload.rollout and workload.rollout.status.reason == NODE_LOST:
        return None  # The problem of the rollout names the decision for which the pods wait.
    since = owner.metadata.creation_timestamp
    if workload.now - parse_time(since) <= STARTUP_GRACE_SECONDS:
        return None
    if workload.counts()[1]:
        return Problem(reason="FailedCreate", message="No pod has been created.", since=since)
    return selection_failure(owner, list(workload.nodes)) if isinstance(owner, apps_v1.DaemonSet) else None
