"""Marks a staged rollout as blocked while a node that it waits for cannot download an image.

An unreachable registry is no fault of the revision, so it causes no rollback. The functions in this module do
no I/O.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import DOWNLOAD_BLOCKED, download_failure
from edgekube.api.edge.pushed_images import PushedImage, missing_push_message
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.api.types import core_v1


def with_blocked_download(
    status: StagedRolloutStatus, pods: Iterable[core_v1.Pod], *, pushed: Iterable[PushedImage]
) -> StagedRolloutStatus:
    """Return the status with the phase Blocked if necessary. `pushed` are the images of the namespace."""
    current = {wave.name for wave in status.waves if wave.phase == "Updating"}
    node = next(
        (each for each in status.nodes if each.reason == DOWNLOAD_BLOCKED and each.wave in current), None
    )
    if status.phase != "Progressing" or node is None:
        return status
    failures = (download_failure(pod) for pod in pods if pod.spec.node_name == node.name)
    failure = next(filter(None, failures), None)
    message = f"Node {node.name}: {node.message}"
    if failure and (missing := missing_push_message(failure.image, pushed)):
        message = f"{missing} Correct its tag, or push it. {message}"
    return replace(status, phase="Blocked", reason=DOWNLOAD_BLOCKED, message=message)
