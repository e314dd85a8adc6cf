"""Names the objects of a staged rollout, interprets its status, and builds the merge patches that control it.

The command line sends these patches, and other clients can send the same ones.
"""

from hashlib import sha256

from edgekube.api.kinds.edgekube_rollouts_v1 import ReportedPhase, StagedRollout, StagedRolloutStatus
from edgekube.api.types import core_v1
from edgekube.lib.json_types import JsonObject

POLICY_ANNOTATION = "edgekube.io/rollout-policy"
"""The annotation of a DaemonSet, Deployment or StatefulSet that names its RolloutPolicy."""
PREVIOUS_NODE_ANNOTATION = "edgekube.io/previous-node"
"""The node of the pod that a recreated pod replaces. The scheduler selects it if its filters allow that."""
PREVIOUS_POD_ANNOTATION = "edgekube.io/previous-pod"
"""The name of the pod that a Deployment's recreated pod replaces, so that it is replaced only once."""
UNSCHEDULABLE = "Unschedulable"
"""The reason of a node that keeps its pod, because the scheduler's rules allow no new one."""
NODE_OFFLINE = "NodeOffline"
"""The reason of a node that is offline or not ready, even if it is pinned."""
AWAITS_REPAIR = "AwaitsRepair"
"""The reason of a node that keeps an older revision, because a later one is failing on other nodes."""
SKIPPED_NODE_STATES = frozenset({"Offline", "Deferred"})
"""The states of the nodes that cannot be updated now, and that catch up later."""
FINAL_NODE_STATES = SKIPPED_NODE_STATES | {"Updated", "Failed", "Pinned"}
"""The states of the nodes for which a client of a complete rollout does not wait."""
NODE_LOST = "NodeLost"
"""The reason of a rollout that is blocked because its revision may have harmed a node."""
STALLED = "Stalled"
"""The condition of a DaemonSet or StatefulSet after a rollback. kstatus treats it as a failure."""
MAX_NAME_LENGTH = 253
NO_USABLE_NODE = "NoUsableNode"
"""The reason of a blocked rollout whose new revision no node can test."""
CATCH_UP_FAILED = "CatchUpFailed"
"""The reason of a rolled-back host change if a node has then failed to get the stable revision."""
CATCH_UP_OBSTACLES = frozenset({"PolicyNotFound", "Rejected", "TooManyFailures", NODE_LOST, "Stalled"})
"""The reasons of a complete rollout whose remaining nodes may need the owner's help to catch up."""
_VOLATILE_FOLDERS = ("/dev/", "/proc/", "/run/", "/sys/", "/var/run/")


def rollout_name(workload_kind: str, workload_name: str) -> str:
    """Return the name of a workload's StagedRollout, such as `daemonset-sensor`."""
    name = f"{workload_kind.lower()}-{workload_name}"
    if len(name) <= MAX_NAME_LENGTH:
        return name
    return name[: MAX_NAME_LENGTH - 10] + sha256(name.encode()).hexdigest()[:10]


def update_state(status: StagedRolloutStatus) -> tuple[ReportedPhase, str]:
    """Return how far the nodes have got with their update, and a message. Their pods need not be ready."""
    if status.config_obstacle:
        return "Blocked", status.config_obstacle
    if status.phase != "Complete":
        return status.phase or "Progressing", status.message
    if status.reason == "TooManyFailures":
        return "Failed", status.message
    # A revision is stable before it runs everywhere, for example after `undo` or `unpin`.
    if late := next((node for node in status.nodes if node.state not in FINAL_NODE_STATES), None):
        message = f"{status.message} Node {late.name} is {late.state.lower()}. {late.message}"
        return "Blocked" if status.reason else "Progressing", message.rstrip()
    return "Complete", status.message


def reported_state(status: StagedRolloutStatus) -> tuple[ReportedPhase, str]:
    """Return the phase and the message for kubectl and MQTT. The web page's rollout.js has the same rules.

    The stored phase stays Complete whatever the pods do, and a first revision has it before any pod starts.
    """
    phase, message = update_state(status)
    if phase != "Complete":
        return phase, message
    advice = "If this lasts, run: edgekube status"
    updated = [node for node in status.nodes if node.state == "Updated"]
    if unready := next((node for node in updated if node.reason == "NotReady"), None):
        return "Progressing", f"The pod on node {unready.name} is not ready. {advice}"
    # An offline node keeps its pod, so a revision that has worked probably still does.
    may_run = bool(status.nodes) and status.tested_revision == status.revision
    if status.needs_pods and not (updated or may_run):
        return "Progressing", f"Revision {status.revision} does not run on any node. {advice}"
    return phase, message


def writes_to_claim(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod can leave data in a PersistentVolumeClaim."""
    claims = (volume.persistent_volume_claim for volume in _writable_volumes(spec))
    return any(claim and not claim.read_only for claim in claims)


def writes_to_host(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod can leave data in a hostPath volume."""
    paths = (volume.host_path.path for volume in _writable_volumes(spec) if volume.host_path)
    return any(not f"{path}/".startswith(_VOLATILE_FOLDERS) for path in paths)


def _writable_volumes(spec: core_v1.PodSpec) -> list[core_v1.Volume]:
    mounts = [mount for each in (*spec.init_containers, *spec.containers) for mount in each.volume_mounts]
    read_only = {each.name for each in mounts} - {each.name for each in mounts if not each.read_only}
    return [volume for volume in spec.volumes if volume.name not in read_only]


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
