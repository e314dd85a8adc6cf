"""Tests what a new rollout keeps from the previous one, which was that of the revision "older"."""

import pytest
from msgspec.structs import asdict

from edgekube.server.controllers.rollouts.plan import plan
from tests.support.rollout_states import CANARY, OFFLINE, actions, observe, pod, stored, successor
from tests.support.tables import cases

ONLY_C_DIFFERS = {
    "is_same_on": lambda node, first, second: (
        first == second or (node != "c" and "old" not in {first, second})
    )
}


def planned(pods, status, **state):
    return plan(observe(pods, policy={"waves": CANARY}, status={"revision": "older"} | status, **state))


@cases(
    "soaked, expected",
    {"soaking": (False, {"b": "RELABEL"}), "soaked": (True, {"b": "RELABEL", "a": "DOWNLOAD"})},
)
def test_edit_for_another_node_neither_downgrades_a_node_nor_shortens_its_soak(soaked, expected):
    status = stored("b", "Updated", revision="older", soaked=soaked)
    assert actions(planned([pod("a"), pod("b", "older"), pod("c")], status, **ONLY_C_DIFFERS)) == expected


def test_edit_for_another_node_keeps_an_update_that_the_status_does_not_show_yet():
    status = stored("b", "Switching", revision="old")
    assert actions(planned([pod("a"), pod("b", "older")], status, **ONLY_C_DIFFERS)) == {"b": "RELABEL"}


@pytest.mark.parametrize(("node", "phase"), [("a", "RolledBack"), ("c", "Progressing")])
def test_failure_is_retried_only_if_the_edit_changes_its_node(node, phase):
    status = stored(node, "Failed") | {"phase": "RolledBack"}
    assert planned([pod("a"), pod("c")], status, **ONLY_C_DIFFERS).status.phase == phase


@pytest.mark.parametrize(("image", "expected"), [("app:new", {}), ("app:older", {"b": "DOWNLOAD"})])
def test_lost_node_keeps_its_place_in_the_budget_until_the_images_change(image, expected):
    status = stored("a", "Offline", reason="OfflineAfterSwitch") | {"images": (image,)}
    for _ in range(2):
        result = planned([pod("a", "older"), pod("b")], status, nodes={"a": OFFLINE})
        assert actions(result) == expected
        status = asdict(result.status)


@pytest.mark.parametrize(("image", "phase"), [("app:new", "RolledBack"), ("app:older", "Progressing")])
def test_change_of_the_configuration_does_not_release_an_aborted_image(image, phase):
    status = {"phase": "RolledBack", "reason": "Aborted", "images": (image,)}
    assert planned([pod("a")], status).status.phase == phase


def test_revision_that_is_applied_again_gets_a_new_trial():
    status = {"revision": "old", "phase": "Complete", "revisions": {"new": 1, "old": 2}}
    result = planned([pod("a"), successor("a", "RolledBack")], status)
    assert (result.status.phase, actions(result)) == ("Progressing", {"a": "CANCEL"})
