"""Tests that an MQTT command runs only once, and only when it is recent."""

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES
from edgekube.protocol.base import Message
from edgekube.server.dashboards.mqtt.command_plan import Refused, plan_command
from edgekube.server.dashboards.mqtt.topics import NODE
from tests.support.fixed_objects import changed, named

LAST_RUN = "edgekube.io/mqtt-cordon-time"


def plan(payload, last_run=""):
    node = changed(
        named("pi"), {"metadata.resourceVersion": "5", f"metadata.annotations.{LAST_RUN}": last_run}
    )
    message = Message(f"edgekube/v1/home/{NODE}/pi/cordon", payload)
    return plan_command(message, msgspec.convert(node, NODES.type), board=None, broker="", now=1000)


@pytest.mark.parametrize(
    ("payload", "last_run", "reason"),
    [
        (b"true 699", "", "differs"),
        (b"true 1301", "", "differs"),
        (b"true nan", "", "must end with"),
        (b"true 1000", "1000", "already run"),
        (b"true 1000", "1001", "already run"),
        (b"maybe 1000", "", "true or false"),
    ],
)
def test_old_repeated_or_malformed_command_is_refused(payload, last_run, reason):
    assert plan(b"true 1000", "999")["metadata"] == {
        "resourceVersion": "5",
        "annotations": {LAST_RUN: "1000"},
    }
    with pytest.raises(Refused, match=reason):
        plan(payload, last_run)
