"""Tests that every wait for the images of an update becomes a problem."""

from edgekube.api.edge.pod_rollouts import DOWNLOAD_CAUSE, UPDATE_ANNOTATION, UPDATE_READY, PodUpdate, encode
from edgekube.lib.clock import parse_time
from edgekube.server.health.download_failures import download_problem
from tests.support.rollout_states import TIME, answer, node, pod
from tests.support.tables import cases

HOUR = 3600
METERED = {"edgekube.io/metered-hours": "06:00-22:00"}


def problem_after(seconds, reason, *, annotations=None, image="app:new"):
    update = encode(PodUpdate(id="new-0", images=("app:new",), requested_at=TIME))
    cause = {"type": DOWNLOAD_CAUSE, "status": "True", "reason": "RegistryUnreachable", "message": image}
    conditions = [*answer(UPDATE_READY, reason, "new-0"), cause]
    waiting = pod("a", annotations={UPDATE_ANNOTATION: update}, conditions=conditions)
    return download_problem(waiting, node("a", annotations=annotations or {}), now=parse_time(TIME) + seconds)


@cases(
    "seconds, reason, annotations, expected",
    {
        "just requested": (30, "", {}, None),
        "no answer": (90, "", {}, "UpdateDownloadOverdue"),
        "slow": (90, "Downloading", {}, "UpdateDownloading"),
        "endless": (2 * HOUR, "Downloading", {}, "UpdateDownloadOverdue"),
        "until the night": (16 * HOUR, "DownloadDeferred", METERED, "UpdateDownloading"),
        "always deferred": (27 * HOUR, "DownloadDeferred", METERED, "UpdateDownloadOverdue"),
        "blocked": (30, "DownloadBlocked", {}, "RegistryUnreachable"),
        "finished": (27 * HOUR, "OutsideWindow", {}, None),
    },
)
def test_problem_of_a_download(seconds, reason, annotations, expected):
    problem = problem_after(seconds, reason, annotations=annotations)
    assert (problem and problem.reason) == expected


def test_node_cannot_choose_the_image_in_a_remedy():
    assert problem_after(0, "DownloadFailed").values["image"] == "app:new"
    assert problem_after(0, "DownloadFailed", image="a; reboot").values["image"] == ""


def test_cause_that_concerns_no_image_is_kept():
    assert problem_after(0, "DownloadBlocked", image="").reason == "RegistryUnreachable"
