"""Apply the scheduler's filters for controllers that choose a node themselves.

A rollout binds a successor directly, and a volume is copied to a node before any pod is scheduled there. They
use this module instead of rules of their own. The functions in this module do no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from msgspec import structs

from edgekube.api.helpers.taints import NO_SCHEDULE
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, resource_v1
from edgekube.server.scheduler.devices.allocator import AllocationError
from edgekube.server.scheduler.devices.binder import plan_reservations
from edgekube.server.scheduler.node_info import NodeInfo, Snapshot, pod_info
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.preemption import find_preemption
from edgekube.server.scheduler.profiles import DEFAULT_SCHEDULER
from edgekube.server.scheduler.schedule_pod import Unschedulable, run_filters, run_pre_filters, schedule_pod

CLOSING_FILTERS = frozenset({"NodeUnschedulable", "TaintToleration"})
"""The filters with which a cordon or a taint closes a node to new pods."""
_CONDITION_TAINT_PREFIX = "node.kubernetes.io/"


class Refusal(NamedTuple):
    """The filter that rejects a node, and its reasons."""

    plugin: str
    message: str


@dataclass(frozen=True, slots=True)
class Placement:
    """The scheduler's current view of the cluster, and its rules. It is valid until the next `await`."""

    snapshot: Snapshot
    profiles: Mapping[str, Plugins] = field(default_factory=lambda: {DEFAULT_SCHEDULER: Plugins()})

    def schedules(self, pod: core_v1.Pod) -> bool:
        """Return whether this scheduler is responsible for a pod. Other pods get the built-in filters."""
        return (pod.spec.scheduler_name or DEFAULT_SCHEDULER) in self.profiles

    def has_scheduler(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod's scheduler is known to exist. The only sign of another one is a bound pod."""
        bound = (each.pod for node in self.snapshot.nodes for each in node.pods.values())
        return self.schedules(pod) or any(
            each.spec.scheduler_name == pod.spec.scheduler_name for each in bound
        )

    def refusal(self, pod: core_v1.Pod, node: str, *, ignoring: Collection[str] = ()) -> Refusal | None:
        """Return why the scheduler would not put a pod on a node, or None if it could.

        Args:
            ignoring: The names of the filters to skip.
        """
        target = next((each for each in self.snapshot.nodes if each.name == node), None)
        if target is None:
            return Refusal("NodeName", "the node does not exist")
        info = pod_info(pod)
        filters = [each for each in self._plugins(pod).filters if each.name not in ignoring]
        checks = run_pre_filters(info, self.snapshot, Plugins(filters))
        if isinstance(checks, Unschedulable):
            return Refusal(min(checks.plugins), checks.message.removesuffix("."))
        rejection = run_filters(info, target, checks, self.snapshot)
        return Refusal(rejection[0].name, ", ".join(rejection[1])) if rejection else None

    def best_node(self, pod: core_v1.Pod) -> str:
        """Return the node that the scheduler would choose, with preemption if necessary, or "" for none."""
        info = pod_info(pod)
        plugins = self._plugins(pod)
        result = schedule_pod(info, self.snapshot, plugins)
        if not isinstance(result, Unschedulable):
            return result.node
        preemption = find_preemption(info, self.snapshot, plugins, candidates=result.candidates)
        return preemption.node if preemption else ""

    def without(self, pods: Sequence[core_v1.Pod]) -> "Placement":
        """Return the view after some pods have ended and released their devices."""
        uids = frozenset(pod.metadata.uid for pod in pods)
        nodes = [
            node if uids.isdisjoint(node.pods) else node.with_changes(removed=uids)
            for node in self.snapshot.nodes
        ]
        return replace(self, snapshot=replace(self.snapshot, nodes=nodes, ended=self.snapshot.ended | uids))

    def with_pod(self, pod: core_v1.Pod, node: str) -> "Placement":
        """Return the view after a pod has been put on a node, and has received its devices."""
        info = pod_info(pod)
        target = next(each for each in self.snapshot.nodes if each.name == node)
        snapshot = self.snapshot.replace_node(target.with_changes(added=[info]))
        # The allocation fails if the pod must first preempt the users of its devices. They stay taken then.
        with suppress(AllocationError):
            if claims := plan_reservations(info, target, state=snapshot.devices, without=snapshot.ended):
                snapshot = replace(snapshot, devices=snapshot.devices.with_allocated(claims))
        return replace(self, snapshot=snapshot)

    def with_claims(self, claims: Mapping[Key, resource_v1.ResourceClaim]) -> "Placement":
        """Return the view after some ResourceClaims were created or replaced."""
        devices = replace(self.snapshot.devices, claims={**self.snapshot.devices.claims, **claims})
        return replace(self, snapshot=replace(self.snapshot, devices=devices))

    def lasting_refusal(
        self, pod: core_v1.Pod, node: core_v1.Node, *, ignoring: Collection[str] = ()
    ) -> Refusal | None:
        """Return why a node does not suit a pod, regardless of where other pods run at the moment."""
        others = (each.pods for each in self.snapshot.nodes if each.name == node.metadata.name)
        ended = self.snapshot.ended.union(*others)
        alone = replace(
            self, snapshot=replace(self.snapshot, nodes=[NodeInfo(node)], nominated={}, ended=ended)
        )
        cluster_wide = (each.name for each in self._plugins(pod).filters if each.cluster_wide)
        return alone.refusal(pod, node.metadata.name, ignoring={*ignoring, *cluster_wide})

    def _plugins(self, pod: core_v1.Pod) -> Plugins:
        return self.profiles.get(pod.spec.scheduler_name or DEFAULT_SCHEDULER) or Plugins()


def tolerating_closure(pod: core_v1.Pod) -> core_v1.Pod:
    """Return a copy of a pod that tolerates a cordon and every NoSchedule taint."""
    toleration = core_v1.Toleration(operator="Exists", effect=NO_SCHEDULE)
    return structs.replace(
        pod, spec=structs.replace(pod.spec, tolerations=(*pod.spec.tolerations, toleration))
    )


def recovered(node: core_v1.Node) -> core_v1.Node:
    """Return a node without the taints that reflect its conditions, such as being offline."""
    taints = tuple(each for each in node.spec.taints if not each.key.startswith(_CONDITION_TAINT_PREFIX))
    return structs.replace(node, spec=structs.replace(node.spec, taints=taints))


async def no_scheduler() -> Placement:
    """Return a view that refuses every node, for controllers that run without a scheduler."""
    return Placement(Snapshot(()))
