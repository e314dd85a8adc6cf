"""Defines the state from which the next steps of a staged rollout are decided.

The functions in this module do no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from edgekube.api.kinds.edgekube_rollouts_v1 import (
    RolloutPolicySpec,
    StagedRollout,
    StagedRolloutStatus,
)
from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.health import PodHealth, is_pull_delayed
from edgekube.server.controllers.rollouts.workload import (
    Workload,
    update_id,
)

MAX_INTERRUPTIONS = 3
"""The number of restarts or losses of readiness after which an updated pod counts as failed."""
DOWN_SECONDS = 30.0
"""The time after which a pod that has lost its readiness, or that keeps crashing, counts as down."""
OUT_OF_SERVICE_SECONDS = 60.0
"""The time after which a maintenance window no longer protects a pod that has not become ready."""
CRASH_CONFIRMATION_SECONDS = 10.0
"""The time in which a node may still report the boot or the shutdown that explains a restart."""
PROOF_SECONDS = 3600.0
"""The time after the soak from which an outage or a single crash is no longer attributed to the update."""
WITNESS_SECONDS = 60.0
"""The time for which a soaked node must be ready again before it counts as a success of its wave."""
_ROUNDING_SECONDS = 1e-6
"""Without this margin, a pod could be too young at its deadline, and no further plan would be scheduled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedRollout:
    """The state from which the next steps of a staged rollout are decided."""

    workload: Workload
    rollout: StagedRollout
    policy: RolloutPolicySpec | None
    """None if the policy that the workload names does not exist."""
    nodes: Mapping[str, core_v1.Node]
    health: Mapping[str, PodHealth]
    now: float
    """The monotonic time."""
    timestamp: str
    refusal: str = ""
    """The error with which the API server rejects the workload's new pods, or ""."""
    responded: frozenset[str] = frozenset()
    """The nodes that have responded to the pings that the previous plan required."""
    idle_seconds: float = 0.0
    """The time since the state of a node that is being updated last changed."""

    @property
    def rules(self) -> RolloutPolicySpec:
        """The policy, or the default values if it does not exist."""
        return self.policy or RolloutPolicySpec()

    @property
    def min_ready_seconds(self) -> int:
        """The time for which a new pod must stay ready before its update is finished."""
        return max(self.rules.min_ready_seconds, self.workload.owner.spec.min_ready_seconds or 0)

    @property
    def soak_seconds(self) -> int:
        """The time for which a node's new pods must stay ready until the node counts as a success."""
        return max(self.rules.soak_seconds, self.min_ready_seconds)

    @property
    def is_promoted(self) -> bool:
        """Whether the owner has requested that the current revision skip the waves and the window."""
        return self.rollout.spec.promoted_revision == self.workload.revision

    def age(self, pod: core_v1.Pod) -> float:
        """Return the seconds for which a pod has been in its current state of health."""
        return self.now - self.health[pod.metadata.uid].since + _ROUNDING_SECONDS

    def is_ready(self, pod: core_v1.Pod) -> bool:
        """Return whether an active pod is ready."""
        return self.health[pod.metadata.uid].is_ready

    def is_unready(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod is not ready although its node is online."""
        health = self.health[pod.metadata.uid]
        return health.is_online and not health.is_ready

    def is_starting(self, pod: core_v1.Pod) -> bool:
        """Return whether a boot or a canceled trial explains why a running pod is not ready."""
        health = self.health[pod.metadata.uid]
        is_broken = health.is_crash_looping or self.is_down(pod) or pod.status.phase != "Running"
        is_excused = self.now < health.excused_until and not self.is_out_of_service(pod)
        return is_excused and not (health.is_ready or is_broken)

    def is_overdue(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod has not been ready for `readyTimeoutSeconds` while its node was online."""
        health = self.health[pod.metadata.uid]
        return health.is_online and not health.is_ready and self.age(pod) >= self.rules.ready_timeout_seconds

    def is_start_overdue(self, pod: core_v1.Pod) -> bool:
        """Return whether an overdue pod has shown no fault, so that only its node's report may be missing."""
        health = self.health[pod.metadata.uid]
        has_fault = health.has_lost_readiness or health.is_crash_looping
        return bool(pod.spec.node_name) and self.is_overdue(pod) and not (has_fault or is_pull_delayed(pod))

    def is_down(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod on an online node does not work, and is not just starting."""
        health = self.health[pod.metadata.uid]
        # A canceled trial explains one restart, but no crash loop.
        is_broken = health.has_lost_readiness or (health.is_crash_looping and not self._has_booted(health))
        return self.is_overdue(pod) or (
            health.is_online and not health.is_ready and is_broken and self.age(pod) >= DOWN_SECONDS
        )

    def is_out_of_service(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod has not been ready for a while, even if it may still be starting."""
        health = self.health[pod.metadata.uid]
        is_unready = health.is_online and not (health.is_ready or self._has_booted(health))
        return is_unready and self.age(pod) >= OUT_OF_SERVICE_SECONDS

    def _has_booted(self, health: PodHealth) -> bool:
        """Return whether a recent boot of its node may explain why a pod does not work yet."""
        return self.now < health.excused_until and not health.may_leave_trial

    def is_failing(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod is down or keeps crashing, even if it is ready at this moment."""
        health = self.health[pod.metadata.uid]
        keeps_crashing = (
            health.is_crash_looping
            or self.now < health.crash_looped_at + DOWN_SECONDS
            or (health.interruptions >= MAX_INTERRUPTIONS and self.age(pod) < self.soak_seconds)
        )
        return self.is_down(pod) or (health.is_online and keeps_crashing and self.now >= health.excused_until)

    def shares_outage(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod of another revision has lost its readiness at about the same time.

        The cause is then probably something that both depend on, such as a database.
        """
        health = self.health[pod.metadata.uid]
        return not health.is_crash_looping and any(
            other.has_lost_readiness
            and other.revision != health.revision
            and abs(other.since - health.since) < DOWN_SECONDS
            for other in self.health.values()
        )

    def soaked_seconds(self, pod: core_v1.Pod) -> float:
        """Return how long a ready pod has worked, without the outages of its node."""
        return self.age(pod) + self.health[pod.metadata.uid].earlier_ready_seconds

    def has_soaked(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod is ready and has worked for a whole soak, according to its last report."""
        return self.is_ready(pod) and self.soaked_seconds(pod) >= self.soak_seconds

    def has_crashed(self, pod: core_v1.Pod) -> bool:
        """Return whether a container has restarted after its pod was ready, and not because of a boot."""
        crashed_at = self.health[pod.metadata.uid].crashed_at
        return crashed_at is not None and self.now >= crashed_at + CRASH_CONFIRMATION_SECONDS

    def deadlines(self, pod: core_v1.Pod) -> list[float]:
        """Return the monotonic times at which the judgment of a pod changes if its state stays the same."""
        health = self.health[pod.metadata.uid]
        ages: tuple[float, ...] = (DOWN_SECONDS, OUT_OF_SERVICE_SECONDS, self.rules.ready_timeout_seconds)
        if health.is_ready:
            soak = self.soak_seconds
            ages = (self.min_ready_seconds, min(soak, WITNESS_SECONDS), soak)
            remaining = soak - health.earlier_ready_seconds
            ages += (remaining, remaining + PROOF_SECONDS)
        times = [health.since + age for age in ages]
        if health.is_crash_looping or not health.is_ready:
            times.append(health.excused_until)
        if not health.is_crash_looping:
            times.append(health.crash_looped_at + DOWN_SECONDS)
        if health.crashed_at is not None:
            times.append(health.crashed_at + CRASH_CONFIRMATION_SECONDS)
        return times


def is_in_progress(status: StagedRolloutStatus) -> bool:
    """Return whether a rollout is neither complete nor rolled back. It may be paused or blocked."""
    return status.phase not in {"Complete", "RolledBack"}


def is_newer(status: StagedRolloutStatus, revision: str, *, than: str) -> bool:
    """Return whether a revision was applied after another one. An undo applies a revision again."""
    return status.revisions.get(revision, 0) > status.revisions.get(than, 0)


def attempt_id(status: StagedRolloutStatus, revision: str) -> str:
    """Return the ID under which nodes currently download a revision and run it on trial."""
    return update_id(revision, status.attempt + status.repeats)
