"""Find out why a pod keeps running its old version instead of getting the images of its update.

The functions in this module do no I/O.
"""

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.budgets import is_metered
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem
from edgekube.server.health.container_failures import STARTUP_GRACE_SECONDS
from edgekube.server.health.plan import seconds_in_status
from edgekube.server.health.pod_failures import known_cause, restated

DEADLINE_SECONDS = 3600.0
METERED_DEADLINE_SECONDS = 26 * 3600.0
"""The deadline on a metered node, whose hours and budgets repeat every day."""


def download_problem(pod: core_v1.Pod, node: core_v1.Node, *, now: float) -> Problem | None:
    """Return a problem if the download for a pod on a Ready node fails or takes long."""
    update = pod_rollouts.update_of(pod)
    condition = pod_rollouts.update_condition(pod)
    if update is None or (
        condition and condition.reason in {pod_rollouts.DOWNLOADED, pod_rollouts.OUTSIDE_WINDOW}
    ):
        return None
    name = node.metadata.name
    answer = condition.message.removeprefix(pod_rollouts.update_message(update, "")) if condition else ""
    problem = Problem(
        reason="UpdateDownloading",
        message=answer or f"Node {name} has not answered the request to download the images.",
        since=update.requested_at,
        values={"pod": pod.metadata.name, "node": name},
    )
    if failure := pod_rollouts.download_failure(pod):
        cause = known_cause(failure.cause) or "ImagePullFailed"
        containers = pod.spec.containers
        return restated(
            problem,
            cause,
            f"The old version keeps running. {answer}",
            image="" if cause == "InvalidImageName" else failure.image,
            container=containers[0].name if len(containers) == 1 else "CONTAINER",
        )
    waited = now - parse_time(update.requested_at)
    online = min(waited, seconds_in_status(node, now))
    if online <= STARTUP_GRACE_SECONDS:
        return None
    if is_metered(node.metadata.annotations):
        # This includes outages, because a node may be switched off in all hours that are not metered.
        is_overdue = waited > METERED_DEADLINE_SECONDS
    else:
        is_overdue = online > DEADLINE_SECONDS
    if is_overdue or condition is None:
        return restated(problem, "UpdateDownloadOverdue", problem.message)
    return problem
