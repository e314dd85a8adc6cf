"""Shows the outcome of a staged rollout in the fields of its workload that kubectl, Helm and kstatus read.

The functions in this module do no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.edge.staged_rollouts import FINAL_NODE_STATES, STALLED
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.types import apps_v1
from edgekube.server.controllers.rollouts.workload import Owner

C = TypeVar("C", bound=apps_v1.DaemonSetCondition | apps_v1.StatefulSetCondition)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The state of the rollout of a workload's current template. The defaults apply without a policy."""

    is_unfinished: bool = False
    is_settled: bool = False
    """Whether the rollout is complete, and only failed, offline or pinned nodes run another revision."""
    failure: str = ""
    """The reason why the rollout was rolled back, or ""."""

    def updated_count(self, updated: int, total: int) -> int:
        """Return the number of pods to report as updated. Clients report success when it reaches `total`."""
        if self.is_unfinished:
            return max(0, min(updated, total - 1))
        return max(updated, total) if self.is_settled else updated


NO_ROLLOUT = Outcome()


def outcome_of(rollout: StagedRollout | None, owner: Owner) -> Outcome:
    """Return the outcome of a workload's rollout."""
    if rollout is None:
        return NO_ROLLOUT
    status = rollout.status
    if status.workload_generation != owner.metadata.generation:
        return Outcome(is_unfinished=True)
    if status.phase != "Complete":
        return Outcome(is_unfinished=True, failure=status.message if status.phase == "RolledBack" else "")
    states = {node.state for node in status.nodes}
    return Outcome(is_settled="Updated" in states and states <= FINAL_NODE_STATES and not status.reason)


def with_failure(conditions: Sequence[C], failure: str, *, kind: Callable[..., C]) -> tuple[C, ...]:
    """Return a workload's conditions, with `STALLED` unless `failure` is empty."""
    others = tuple(each for each in conditions if each.type != STALLED)
    if not failure:
        return others
    return (*others, kind(type=STALLED, status="True", reason=ROLLED_BACK, message=failure))
