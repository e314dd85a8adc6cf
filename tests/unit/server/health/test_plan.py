"""Tests the problems that the server derives from the description of a node."""

import pytest
from msgspec.structs import fields, replace

from edgekube.api.types import core_v1
from edgekube.server.health.plan import plan_board
from tests.support.rollout_states import node


@pytest.mark.parametrize(
    ("runtime", "is_untested"),
    [
        ("podman://5.6.1", True),
        ("podman://4.30.0", True),
        ("podman://4.3.1", False),
        ("docker://28.0", False),
        ("", False),
    ],
)
def test_untested_podman_is_a_warning(runtime, is_untested):
    required = {each.name: "" for each in fields(core_v1.NodeSystemInfo) if each.required}
    info = core_v1.NodeSystemInfo(**required | {"container_runtime_version": runtime})
    described = replace(node("a"), status=replace(node("a").status, node_info=info))
    board = plan_board(described, (), sample=None, before=None, is_zone_offline=False)
    expected = [("PodmanUntested", "Warning")] if is_untested else []
    assert [(each.type, each.severity) for each in board.problems] == expected
