"""Find workloads that lose their pods again and again, although they are healthy at most moments.

A setback is the end of a pod or of its readiness. It continues a streak only if that pod or its readiness
began after the previous setback, so that a rollout or an outage of many pods counts once. The functions in
this module do no I/O.
"""

from dataclasses import dataclass, replace

from edgekube.api.edge.pod_readiness import LEASE_EXPIRED, outage_of
from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_rejected
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem

MIN_QUIET_SECONDS = 90.0
"""A problem ends after this time without a setback, or after twice the last interval if that is longer."""
TIMESTAMP_SLACK_SECONDS = 2.0
MANUAL_RESTART_SECONDS = 10.0
"""The age from which the plain deletion of a pod is taken for a restart by hand."""
_EXPECTED_ENDS = {"Terminated", "NodeShutdown", "NodeOffline", ROLLED_BACK}
_REQUESTED_DISRUPTIONS = {"EvictionByEvictionAPI", "VolumeMoved"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """The number of setbacks that make a problem, and the longest time between two of them."""

    reason: str
    count: int
    seconds: float


EVICTED = Rule(reason="Evicted", count=1, seconds=3600.0)
REJECTED = Rule(reason="RejectedByNode", count=2, seconds=600.0)
STOPPED = Rule(reason="PodsKeepEnding", count=2, seconds=600.0)
DELETED = Rule(reason="PodsKeepEnding", count=5, seconds=120.0)
FENCED = Rule(reason="PodsKeepEnding", count=3, seconds=600.0)
UNREADY = Rule(reason="ProbeFailed", count=3, seconds=300.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Setback:
    """The last setback of a streak. What was lost had lasted from `began_at` to `at`, in Unix seconds."""

    rule: Rule
    message: str
    node: str
    began_at: float
    at: float
    count: int = 1

    def after(self, previous: "Setback | None") -> "Setback":
        """Return the streak that results if this setback follows another one of the same rule."""
        if previous is None:
            return self
        is_repeat = self.began_at + TIMESTAMP_SLACK_SECONDS >= previous.at
        is_later = self.at - TIMESTAMP_SLACK_SECONDS > previous.at
        return replace(self, count=previous.count + 1) if is_repeat and is_later else previous

    def problem(self, now: float) -> Problem | None:
        """Return a problem if the streak is long enough and has not ended."""
        interval = self.at - self.began_at if self.count > 1 else 0.0
        if self.count < self.rule.count or now - self.at > max(MIN_QUIET_SECONDS, 2 * interval):
            return None
        repeats = f" This has happened {self.count} times in a row." if self.count > 1 else ""
        return Problem(
            reason=self.rule.reason,
            message=f"{self.message.rstrip('. ')}.{repeats}",
            nodes=(self.node,),
            values={"node": self.node},
        )


def find_setback(
    old: core_v1.Pod, new: core_v1.Pod | None, *, node: core_v1.Node | None, now: float
) -> Setback | None:
    """Return the setback in the change of a pod, unless the owner or an outage of its node explains it."""
    if node is None or node.spec.unschedulable or outage_of(node) or _is_gone(old):
        return None
    status = (new or old).status
    if status.reason in _EXPECTED_ENDS:
        return None
    began = old.metadata.creation_timestamp
    ready = find_condition(old.status.conditions, "Ready")
    if new is None or _is_gone(new):
        rule, cause = _cause_of_end(status)
        is_plain = rule is DELETED and not find_condition(status.conditions, "DisruptionTarget")
        if is_plain and now - parse_time(began) >= MANUAL_RESTART_SECONDS:
            return None
    elif ready and _has_lost_lease(new) and not _has_lost_lease(old):
        # The node has returned before the server noticed its outage.
        rule = FENCED
        cause = f"Node {node.metadata.name} has stopped it, because the node could not reach the server."
        began = ready.last_transition_time
    elif ready and (name := _newly_unready(old, new)):
        rule = UNREADY
        cause = f"Container {name} was ready, and then failed its readiness probe."
        began = ready.last_transition_time
    else:
        return None
    message = f"Pod {old.metadata.name}: {cause}"
    return Setback(rule=rule, message=message, node=node.metadata.name, began_at=parse_time(began), at=now)


def _is_gone(pod: core_v1.Pod) -> bool:
    return bool(pod.metadata.deletion_timestamp) or pod.status.phase in TERMINAL_PHASES


def _has_lost_lease(pod: core_v1.Pod) -> bool:
    return any((each.type, each.reason) == ("Ready", LEASE_EXPIRED) for each in pod.status.conditions)


def _cause_of_end(status: core_v1.PodStatus) -> tuple[Rule, str]:
    if status.phase in TERMINAL_PHASES:
        rule = REJECTED if is_rejected(status) else STOPPED
        return EVICTED if status.reason == "Evicted" else rule, status.message or "It has ended."
    if disruption := find_condition(status.conditions, "DisruptionTarget"):
        return DELETED if disruption.reason in _REQUESTED_DISRUPTIONS else STOPPED, disruption.message
    return DELETED, "A client or a controller has deleted it."


def _newly_unready(old: core_v1.Pod, new: core_v1.Pod) -> str:
    """Return the name of a container that has lost its readiness without a restart, or ""."""
    ready = {(each.name, each.restart_count) for each in old.status.container_statuses if each.ready}
    probed = {each.name for each in new.spec.containers if each.readiness_probe}
    for each in new.status.container_statuses:
        is_running = each.state and each.state.running
        if is_running and not each.ready and each.name in probed and (each.name, each.restart_count) in ready:
            return each.name
    return ""
