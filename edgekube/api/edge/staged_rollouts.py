"""Names the objects of a staged rollout, and builds the merge patches that control a StagedRollout.

The command line sends these patches, and other clients can send the same ones.
"""

from hashlib import sha256

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.lib.json_types import JsonObject

POLICY_ANNOTATION = "edgekube.io/rollout-policy"
"""The annotation of a DaemonSet, Deployment or StatefulSet that names its RolloutPolicy."""
UNSCHEDULABLE = "Unschedulable"
"""The reason of a node that keeps its pod, because the scheduler's rules allow no new one."""
STALLED = "Stalled"
"""The condition of a DaemonSet or StatefulSet after a rollback. kstatus treats it as a failure."""
MAX_NAME_LENGTH = 253
CATCH_UP_OBSTACLES = frozenset({"PolicyNotFound", "Rejected", "TooManyFailures", "NodeLost", "Stalled"})
"""The reasons of a complete rollout whose remaining nodes may need the owner's help to catch up."""


def rollout_name(workload_kind: str, workload_name: str) -> str:
    """Return the name of a workload's StagedRollout, such as `daemonset-sensor`."""
    name = f"{workload_kind.lower()}-{workload_name}"
    if len(name) <= MAX_NAME_LENGTH:
        return name
    return name[: MAX_NAME_LENGTH - 10] + sha256(name.encode()).hexdigest()[:10]


def pause_patch() -> JsonObject:
    """Return the patch that pauses a rollout."""
    return {"spec": {"paused": True}}


def resume_patch(rollout: StagedRollout) -> JsonObject:
    """Return the patch that continues a paused rollout, or that retries a rollout after a failure."""
    status = rollout.status
    has_failed_nodes = any(node.state == "Failed" for node in status.nodes)
    retries = status.phase == "RolledBack" or (has_failed_nodes and not rollout.spec.paused)
    attempt = {"attempt": status.attempt + 1, "promotedRevision": None} if retries else {}
    return {"spec": {"paused": None, "abortedRevision": None, **attempt}}


def abort_patch(rollout: StagedRollout) -> JsonObject:
    """Return the patch that rolls an unfinished rollout back. It does not affect later revisions."""
    return {"spec": {"paused": None, "abortedRevision": rollout.status.revision}}


def promote_patch(rollout: StagedRollout) -> JsonObject:
    """Return the patch that skips the waves and the maintenance window of the current rollout."""
    return {"spec": {"paused": None, "promotedRevision": rollout.status.revision}}


def pin_patch(node: str, revision: str | None) -> JsonObject:
    """Return the patch that pins a node to a revision, or that removes its pin if `revision` is None."""
    return {"spec": {"pins": {node: revision}}}
