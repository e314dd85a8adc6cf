"""Describes a DaemonSet, Deployment or StatefulSet in the terms that a rollout needs.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from msgspec import to_builtins
from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.failure_causes import CONTAINER_CAUSE_PREFIX
from edgekube.api.edge.host_changes import is_postponed
from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, PREVIOUS_NODE_ANNOTATION
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.resource import Object
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.daemonset.daemon_pods import target_node
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.template_hash import HASH_LABEL

Owner = apps_v1.DaemonSet | apps_v1.Deployment | apps_v1.StatefulSet
INTERRUPTED = "Interrupted"
"""The state of a trial whose successor has terminated without a verdict, for example in a node shutdown."""
ENDING = "Ending"
"""The state of a trial whose successor is being deleted."""


class Destination(Enum):
    """The place where the scheduler's rules allow the next version of a pod."""

    SAME_NODE = auto()
    RETURN = auto()
    """The same node, although it is cordoned or tainted, because it only goes back to what it ran before."""
    ELSEWHERE = auto()
    """Another node, or the same one after a preemption."""
    CLOSED = auto()
    """None for now. The node is cordoned or tainted, so it keeps its pod until it is opened or drained."""
    NOWHERE = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Fit:
    """The result of checking a pod's next version. Two results are equal if they lead to the same step."""

    destination: Destination = Destination.SAME_NODE
    allows_successor: bool = True
    may_download: bool = True
    """False if a download would send a new pull Secret to a node that cannot run the new pod."""
    may_overlap: bool = field(default=False, compare=False)
    """Whether the new pod also fits beside the old one."""
    needs_room: bool = field(default=False, compare=False)
    """Whether the new pod needs more than the old one releases."""
    node: str = field(default="", compare=False)
    """The node that the scheduler would choose, if the destination is `ELSEWHERE` or `CLOSED`."""
    message: str = field(default="", compare=False)

    @property
    def is_refused(self) -> bool:
        """Whether the old pod must be kept."""
        return self.destination in {Destination.CLOSED, Destination.NOWHERE}

    def next_node(self, old: core_v1.Pod) -> str:
        """Return the node on which the replacement of a deleted pod would run, or "" if there is none."""
        return self.node or ("" if self.is_refused else old.spec.node_name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A workload, its pods and its revisions. A revision is the hash of a pod template."""

    owner: Owner
    generation: int
    """The generation of the owner that `revision` belongs to."""
    revision: str
    revisions: Mapping[str, int]
    """The number of each revision in the workload's history."""
    pods: Sequence[core_v1.Pod]
    revision_of: Callable[[core_v1.Pod], str]
    template_of: Callable[[str], core_v1.PodTemplateSpec]
    new_pod: Callable[[str, str], core_v1.Pod]
    """Builds a pod from a revision and a node name. The pod is not bound to the node yet."""
    missing_config: Callable[[str, str], str] = lambda _revision, _node: ""
    """Names a ConfigMap, a Secret or a key without which a revision cannot start on a node."""
    max_unavailable: int
    """The number of pods that may be replaced at the same time."""
    is_same_on: Callable[[str, str, str], bool] = lambda _node, first, second: first == second
    """Takes a node name and two revisions, and returns whether the node would run exactly the same."""
    values_on: Callable[[str, str], Mapping[str, object]] = lambda _node, _revision: {}
    """Takes a node name and a revision, and returns what it reads from ConfigMaps and Secrets, by key."""
    pushes_of: Callable[[str], Mapping[str, str]] = lambda _revision: {}
    """Returns the digests of a revision's pushed images, by image name."""
    repository: str = ""
    """The repository of the namespace's pushed images. Only a staged rollout sets it."""
    pins_of: Callable[[str, str], tuple[ImagePin, ...]] = lambda _revision, _node: ()
    """Returns the image pins of a revision on a node. Only a staged rollout has pins."""
    surges: bool = False
    """Whether the workload's strategy starts a new pod before it stops the old one."""
    missing: int = 0
    """The number of replicas that have no active pod. It is not used for a DaemonSet."""
    has_excluded_pods: bool = False
    """Whether a StatefulSet has further pods, which its partition excludes from `pods`."""
    daemon_nodes: frozenset[str] | None = None
    """For a DaemonSet, the nodes that it runs on."""
    tainted_nodes: frozenset[str] = frozenset()
    """For a DaemonSet, the further nodes that it would run on if they had no taints."""
    suspension: str = ""
    """A sentence that explains why the workload's own settings forbid updates, or "" if they do not."""
    fits: Mapping[tuple[str, str], Fit] = field(default_factory=dict)
    """The results of the placement checks so far, by pod UID and revision."""

    def fit_of(self, replica: "Replica", revision: str) -> Fit:
        """Return the known placement of a replica's next version. It is checked again before each step."""
        return self.fits.get((replica.pod.metadata.uid, revision), Fit())


class Trial(NamedTuple):
    """A node's attempt to run a new version instead of a pod.

    `state` is `INTERRUPTED`, `ENDING` or a reason of the condition `pod_rollouts.SWITCHED`.
    """

    id: str
    state: str
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """An active pod of a workload, together with the successor that may replace it."""

    pod: core_v1.Pod
    node: str
    """The node that the pod runs on or is intended for, or "" if the scheduler has a free choice."""
    revision: str
    successors: tuple[core_v1.Pod, ...] = ()
    trial: Trial | None = None

    @property
    def is_on_trial(self) -> bool:
        """Whether the pod has a trial from which its node has not returned yet."""
        return self.trial is not None and self.trial.state != pod_rollouts.ROLLED_BACK


def policy_name(owner: Object) -> str:
    """Return the name of the RolloutPolicy that a workload names, or "" if it names none."""
    return owner.metadata.annotations.get(POLICY_ANNOTATION, "")


def update_id(revision: str, attempt: int) -> str:
    """Return the `id` of the `PodUpdate` for one attempt to roll out a revision."""
    return f"{revision}-{attempt}"


def images_of(workload: Workload, revision: str) -> tuple[str, ...]:
    """Return the names of a revision's images."""
    spec = workload.template_of(revision).spec
    return tuple(dict.fromkeys(each.image for each in (*spec.containers, *spec.init_containers)))


def has_images(workload: Workload, revision: str, *, images: tuple[str, ...]) -> bool:
    """Return whether the current revision has the same images as `revision`, which names `images`."""
    return (
        revision in workload.revisions
        and images == images_of(workload, workload.revision)
        and workload.pushes_of(revision) == workload.pushes_of(workload.revision)
    )


def keeps_changed_setting(workload: Workload, revision: str, *, stable: str, node: str) -> bool:
    """Return whether the current revision has a setting in which `revision` differs from `stable` on a node.

    A setting is a key of a ConfigMap or a Secret, or a field of the pod's spec.
    """
    if not {revision, stable} <= workload.revisions.keys():
        return False
    before, changed, current = (
        dict(_leaves(to_builtins(workload.template_of(each).spec))) | dict(workload.values_on(node, each))
        for each in (stable, revision, workload.revision)
    )
    return any(before.get(key) != changed.get(key) == current.get(key) for key in {*before, *changed})


def _leaves(tree: object, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield the path and the value of each field in a spec, apart from the images."""
    if isinstance(tree, dict):
        for key in tree.keys() - {"image"}:
            yield from _leaves(tree[key], f"{path}/{key}")
    elif isinstance(tree, list | tuple):
        for index, item in enumerate(tree):
            name = item.get("name", index) if isinstance(item, dict) else index
            yield from _leaves(item, f"{path}/{name}")
    else:
        yield path, tree


def without_successors(pods: Sequence[core_v1.Pod]) -> list[core_v1.Pod]:
    """Return the pods that count as replicas of their own. A successor counts once its predecessor ends."""
    successors = {pod.metadata.uid for found in _successors(pods).values() for pod in found}
    return [pod for pod in pods if pod.metadata.uid not in successors]


def replicas_of(workload: Workload) -> list[Replica]:
    """Pair each active pod of a workload with its successor, and sort them by descending ordinal or name."""
    successors = _successors(workload.pods)
    pods = filter(is_active, without_successors(workload.pods))
    return [
        Replica(
            pod=pod,
            node=intended_node(pod),
            revision=workload.revision_of(pod),
            successors=tuple(successors.get(pod.metadata.uid, ())),
            trial=_trial(pod, successors.get(pod.metadata.uid, ())),
        )
        for pod in sorted(pods, key=lambda pod: (len(pod.metadata.name), pod.metadata.name), reverse=True)
    ]


def trial_states(workload: Workload) -> dict[str, str]:
    """Return the state of the trial of each pod that its node is switching to or from, by UID."""
    return {
        pod.metadata.uid: replica.trial.state
        for replica in replicas_of(workload)
        if replica.trial and replica.is_on_trial
        for pod in (replica.pod, *replica.successors)
    }


def preferring_node(pod: core_v1.Pod, node: str) -> core_v1.Pod:
    """Return a copy of a new pod that the scheduler places on `node` if it can."""
    annotations = {**pod.metadata.annotations, PREVIOUS_NODE_ANNOTATION: node}
    return replace(pod, metadata=replace(pod.metadata, annotations=annotations))


def intended_node(pod: core_v1.Pod) -> str:
    """Return the node that a pod is bound to, requires by name, or prefers because of `preferring_node`."""
    return target_node(pod) or pod.metadata.annotations.get(PREVIOUS_NODE_ANNOTATION, "")


def lacks_node(workload: Workload, pod: core_v1.Pod, *, even_with: str) -> bool:
    """Return whether a pod has no node, and would have none with the revision `even_with` either."""
    revision = workload.revision_of(pod)
    if pod.spec.node_name or not {revision, even_with} <= workload.revisions.keys():
        return False
    return _placement(workload, revision) == _placement(workload, even_with)


def _placement(workload: Workload, revision: str) -> object:
    """Return the parts of a revision that may determine which nodes can run it."""
    template = workload.template_of(revision)
    spec = template.spec
    labels = template.metadata.labels if template.metadata else {}
    return (
        {key: value for key, value in labels.items() if key != HASH_LABEL},
        [(each.resources, each.ports) for each in (*spec.init_containers, *spec.containers)],
        [each for each in spec.volumes if not (each.config_map or each.secret or each.projected)],
        replace(spec, containers=(), init_containers=(), volumes=()),
    )


def _successors(pods: Sequence[core_v1.Pod]) -> Mapping[str, Sequence[core_v1.Pod]]:
    """Return the successors of the active pods, by the UID of their predecessor.

    Both pods must be on the same node, so that the report of one node never ends a pod on another.
    """
    active = {(pod.metadata.uid, pod.spec.node_name) for pod in pods if is_active(pod)}
    found = defaultdict(list)
    for pod in pods:
        replacement = pod_rollouts.replacement_of(pod)
        if replacement is not None and (replacement.uid, pod.spec.node_name) in active:
            found[replacement.uid].append(pod)
    return found


def _trial(pod: core_v1.Pod, successors: Iterable[core_v1.Pod]) -> Trial | None:
    if in_place := pod_rollouts.in_place_update_of(pod):
        return _reported_trial(in_place.id, pod_rollouts.in_place_condition(pod))
    trials = [_trial_of_successor(successor) for successor in successors]
    running = [trial for trial in trials if trial.state != ENDING]
    if len(running) > 1:
        # A create request that seemed to fail may have succeeded.
        return Trial("", INTERRUPTED)
    return next(iter(running or trials), None)


def _trial_of_successor(successor: core_v1.Pod) -> Trial:
    replacement = pod_rollouts.replacement_of(successor)
    trial_id = replacement.id if replacement else ""
    status = successor.status
    if successor.metadata.deletion_timestamp:
        return Trial(trial_id, ENDING)
    if is_postponed(successor):
        # The server cancels this trial, and starts another one in the next maintenance window.
        return Trial(trial_id, INTERRUPTED)
    if status.phase in TERMINAL_PHASES:
        has_failed = status.reason == pod_rollouts.ROLLED_BACK
        return Trial(trial_id, pod_rollouts.ROLLED_BACK if has_failed else INTERRUPTED, status.message)
    return _reported_trial(trial_id, find_condition(status.conditions, pod_rollouts.SWITCHED))


def is_uncommitted(pod: core_v1.Pod) -> bool:
    """Return whether a pod was created as a successor, and has not passed its trial."""
    is_successor = pod_rollouts.replacement_of(pod) is not None
    return is_successor and _trial_of_successor(pod).state != pod_rollouts.COMMITTED


def _reported_trial(trial_id: str, condition: core_v1.PodCondition | None) -> Trial:
    if condition is None:
        return Trial(trial_id, pod_rollouts.WAITING)
    if condition.status == "True":
        return Trial(trial_id, pod_rollouts.COMMITTED, condition.message)
    is_known = condition.reason in {pod_rollouts.TRIAL, pod_rollouts.POSTPONED, pod_rollouts.ROLLED_BACK}
    return Trial(trial_id, condition.reason if is_known else pod_rollouts.WAITING, condition.message)


def container_causes(pod: core_v1.Pod) -> set[str]:
    """Return the reasons of the problem catalog for which containers of a pod wait or have exited."""
    return {each.reason for each in pod.status.conditions if each.type.startswith(CONTAINER_CAUSE_PREFIX)}


def waiting_reasons(pod: core_v1.Pod) -> set[str]:
    """Return the reasons for which containers of a pod are waiting, such as CrashLoopBackOff."""
    statuses = (*pod.status.init_container_statuses, *pod.status.container_statuses)
    return {each.state.waiting.reason for each in statuses if each.state and each.state.waiting}
