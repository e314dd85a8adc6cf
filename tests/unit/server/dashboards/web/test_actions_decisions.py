"""Tests that the dashboard approves only what the page has shown."""

import pytest

from edgekube.api.errors import BadRequest
from edgekube.server.dashboards.web.actions import Decide, plan_decision
from tests.support.join_objects import ANNOTATION, join_request

APPROVAL = Decide("request", "4", "Approved")


@pytest.mark.parametrize("field", ["spec.signerName", "spec.username"])
def test_only_a_join_request_can_be_approved(field):
    with pytest.raises(BadRequest, match="only the join requests"):
        plan_decision(APPROVAL, join_request({field: "other"}), replaced_node=None)


def test_approval_applies_to_the_shown_version_and_drops_an_earlier_choice_of_a_node():
    request = join_request({f"{ANNOTATION}join-chosen-name": "victim", f"{ANNOTATION}join-replaces": "key"})
    metadata = plan_decision(APPROVAL, request, replaced_node=None).body["metadata"]
    assert metadata["resourceVersion"] == "4"
    assert list(metadata["annotations"]) == ["edgekube.io/node-key"]
