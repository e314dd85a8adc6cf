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
from edgekube.server.controllers.rollouts.health import PodHealth
from edgekube.server.controllers.rollouts.workload import (
    Workload,
)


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

    @property
    def rules(self) -> RolloutPolicySpec:
        """The policy, or the default values if it does not exist."""
        return self.policy or RolloutPolicySpec()

    @property
    def min_ready_seconds(self) -> int:
        """The time for which a new pod must stay ready before its update is finished."""
        return max(self.rules.min_ready_seconds, self.workload.owner.spec.min_ready_seconds or 0)

    def age(self, pod: core_v1.Pod) -> float:
        """Return the seconds for which a pod has been in its current state of health."""
        return self.now - self.health[pod.metadata.uid].since

    def is_ready(self, pod: core_v1.Pod) -> bool:
        """Return whether an active pod is ready."""
        return self.health[pod.metadata.uid].is_ready

    def is_overdue(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod has not been ready for `readyTimeoutSeconds` while its node was online."""
        health = self.health[pod.metadata.uid]
        return health.is_online and not health.is_ready and self.age(pod) >= self.rules.ready_timeout_seconds


def is_in_progress(status: StagedRolloutStatus) -> bool:
    """Return whether a rollout is neither complete nor rolled back. It may be paused or blocked."""
    return status.phase not in {"Complete", "RolledBack"}
