"""Tests the problems that the server derives from the description of a node."""

import pytest
from msgspec.structs import fields, replace

from edgekube.api.edge.node_conditions import condition_message
from edgekube.api.types import core_v1
from edgekube.lib.problems import Problem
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
    board = plan_board(described, (), sample=None, before=None, now=0, is_zone_offline=False)
    expected = [("PodmanUntested", "Warning")] if is_untested else []
    assert [(each.reason, each.severity) for each in board.problems] == expected


@pytest.mark.parametrize(
    ("reason", "message", "command"),
    [
        (
            "KubeletPortUnavailable",
            condition_message(Problem(reason="", message="x" * 999, values={"port": "80"}), 200),
            "sudo ss -tlnp sport = :80",
        ),
        ("KubeletPortUnavailable", "x [port=$(reboot)]", "sudo ss -tlnp sport = :PORT"),
        ("KubeletPortUnavailable", "x [port=--kill]", "sudo ss -tlnp sport = :PORT"),
        ("DnsFailing", "x [log_command=reboot]", "sudo edgekube status --local"),
        ("ManifestDamaged", "x [path=/etc/passwd]", "sudo edgekube status --local"),
    ],
)
def test_node_can_fill_in_only_simple_values_of_its_own_reasons(reason, message, command):
    condition = core_v1.NodeCondition(type=f"agent.edgekube.io/{reason}", status="True", message=message)
    status = replace(node("a").status, conditions=(*node("a").status.conditions, condition))
    board = plan_board(
        replace(node("a"), status=status), (), sample=None, before=None, now=0, is_zone_offline=False
    )
    assert [each.command for each in board.problems] == [command]


@pytest.mark.parametrize(
    ("boot", "requested", "is_listed"), [("a", "1", True), ("b", "1", False), ("a", "2", False)]
)
def test_failed_reboot_is_listed_until_the_next_boot_or_request(boot, requested, is_listed):
    required = {each.name: "" for each in fields(core_v1.NodeSystemInfo) if each.required}
    annotations = {
        "edgekube.io/reboot": "a",
        "edgekube.io/reboot-request-time": requested,
        "edgekube.io/reboot-failure": "1 Cannot reboot",
    }
    described = core_v1.Node(
        metadata=replace(node("a").metadata, annotations=annotations),
        status=replace(node("a").status, node_info=core_v1.NodeSystemInfo(**required | {"boot_id": boot})),
    )
    board = plan_board(described, (), sample=None, before=None, now=0, is_zone_offline=False)
    assert [(each.reason, each.message) for each in board.problems] == [
        ("RebootFailed", "Cannot reboot")
    ] * is_listed


@pytest.mark.parametrize("is_zone_offline", [False, True])
@pytest.mark.parametrize("labels", [{}, {"edgekube.io/websocket": "true"}])
def test_outage_names_the_reverse_proxy_if_the_node_uses_it(labels, is_zone_offline):
    offline = core_v1.Node(
        metadata=replace(node("a").metadata, labels=labels),
        status=core_v1.NodeStatus(conditions=(core_v1.NodeCondition(type="Ready", status="Unknown"),)),
    )
    board = plan_board(offline, (), sample=None, before=None, now=0, is_zone_offline=is_zone_offline)
    (problem,) = board.problems
    assert ("reverse proxy" in problem.message) == ("reverse proxy" in problem.remedy) == bool(labels)
