"""Tests which nodes may receive a copy, and when a node may delete its data."""

import pytest
from msgspec.structs import replace

from edgekube.api.types import core_v1
from edgekube.server.controllers.volumes.local_volumes.plan import plan, planned_status
from edgekube.server.controllers.volumes.local_volumes.standbys import (
    candidates,
    failover_obstacle,
    plan_standbys,
    target_refusal,
    without_forbidden_standbys,
)
from edgekube.server.controllers.volumes.local_volumes.state import Plan
from tests.support.controllers.local_volumes import (
    OFFLINE,
    WRITTEN_OFF,
    pod,
    roles_in,
    state,
    storage_class,
    volume,
)
from tests.support.tables import cases

SET_ASIDE = {"state": "SetAside"}
TOPOLOGY = [{"matchLabelExpressions": [{"key": "site", "values": ["shop"]}]}]
TOLERANT = pod(tolerations=[{"operator": "Exists"}])


@cases(
    "fields, reason",
    {
        "selector of the second pod": ({"pods": [pod(), pod(nodeSelector={"usb": "yes"})]}, "selector"),
        "taint for the second pod": (
            {"pods": [TOLERANT, pod()], "b": {"taints": [{"key": "x", "effect": "NoSchedule"}]}},
            "taint",
        ),
        "topology": ({"storage_class": storage_class(allowedTopologies=TOPOLOGY)}, "allowedTopologies"),
        "relative path": ({"b": {"path": "ssd"}}, "storage directory"),
        "parent directory": ({"b": {"path": "/ssd/../etc"}}, "storage directory"),
        "control character": ({"b": {"path": "/s\nd"}}, "storage directory"),
        "long path": ({"b": {"path": "/" + "x" * 512}}, "storage directory"),
    },
)
def test_volume_goes_only_where_all_its_pods_may_run(fields, reason):
    assert target_refusal(state(pods=[pod()]), "b") == ""
    assert reason in target_refusal(state(**{"pods": [pod()]} | fields), "b")


@cases(
    "role, reports, fields, expected",
    {
        "only copies": ("Retired", {"c": SET_ASIDE}, {}, "Deleted"),
        "data of a former primary": (
            "Retired",
            {"c": SET_ASIDE | {"setAsidePaths": ["/aside"]}},
            {},
            "Retired",
        ),
        "data is not set aside yet": ("Retired", {"c": {"state": "Pending"}}, {}, "Retired"),
        "report of an earlier epoch": ("Retired", {"c": SET_ASIDE | {"epoch": 4}}, {}, "Retired"),
        "report of an earlier role": ("Standby", {"c": SET_ASIDE}, {}, "Retired"),
        "offline": ("Retired", {"c": SET_ASIDE}, {"c": OFFLINE}, "Retired"),
        "deletion is in progress": ("Deleted", {}, {}, "Deleted"),
        "offline before it has deleted": ("Deleted", {}, {"c": OFFLINE}, "Retired"),
        "standby has no copy": ("Retired", {"c": SET_ASIDE, "b": {"state": "Pending"}}, {}, "Retired"),
        "standby is offline": ("Retired", {"c": SET_ASIDE}, {"b": OFFLINE}, "Retired"),
        "no standby is left": (
            "Retired",
            {"c": SET_ASIDE},
            {"b": WRITTEN_OFF, "c": {"unschedulable": True}},
            "Retired",
        ),
    },
)
def test_surplus_node_deletes_only_data_that_exists_elsewhere(role, reports, fields, expected):
    found = state(volume(roles={"c": role}, reports=reports), pods=[pod()], **fields)
    assert roles_in(plan_standbys(found).spec)["c"] == expected


@pytest.mark.parametrize(("report", "role"), [("Ready", "Retired"), ("Pending", "Standby")])
def test_old_standby_is_released_only_after_all_others_are_complete(report, role):
    current = volume(copies=3, roles={"c": "Standby", "d": "Standby"}, reports={"c": {"state": report}})
    assert roles_in(plan_standbys(state(current, pods=[pod()])).spec)["d"] == role


@cases(
    "reports, roles",
    {
        "redundant": ({}, {"b": "Deleted"}),
        "primary has lost the data": ({"a": {"state": "Missing"}}, {}),
        "data of a former primary": ({"b": {"setAsidePaths": ["/aside"]}}, {}),
        "newer data": ({"b": {"epoch": 6}}, {}),
        "no report": ({"b": {"epoch": 4}}, {}),
    },
)
def test_retained_volume_loses_only_redundant_copies(reports, roles):
    assert (
        roles_in(plan(state(volume(roles={"c": "Retired"}, reports=reports, isProtected=False))).spec)
        == roles
    )


def test_report_of_a_former_standby_is_not_kept_for_its_return():
    found = state(volume(placements=volume().spec.placements[:1]))
    assert [each.node for each in planned_status(found, Plan(spec=found.spec)).nodes] == ["a"]


@pytest.mark.parametrize(("labels", "is_replaced"), [({}, False), ({"kubernetes.io/arch": "arm"}, True)])
def test_standby_that_no_longer_suits_the_pod_is_replaced(labels, is_replaced):
    assert ("c" in roles_in(plan_standbys(state(pods=[pod()], b={"labels": labels})).spec)) is is_replaced


def test_standby_with_a_complete_copy_stays_when_fewer_copies_are_required():
    current = volume(roles={"c": "Standby"}, reports={"b": {"state": "Pending"}})
    assert roles_in(plan_standbys(state(current)).spec) == {"a": "Primary", "b": "Retired", "c": "Standby"}


@pytest.mark.parametrize(("status", "is_replaced"), [("True", False), ("Unknown", True)])
def test_cordoned_standby_is_replaced_only_after_a_long_outage(status, is_replaced):
    found = state(pods=[pod()], b={"unschedulable": True})
    ready = core_v1.NodeCondition(type="Ready", status=status, last_transition_time="2025-01-01T00:00:00Z")
    found.nodes["b"] = replace(found.nodes["b"], status=replace(found.nodes["b"].status, conditions=(ready,)))
    assert ("c" in roles_in(plan_standbys(found).spec)) is is_replaced


def needing(**container):
    return pod(containers=[{"name": "main", "image": "db", **container}])


@pytest.mark.parametrize(("settings", "role"), [(OFFLINE, "Standby"), (WRITTEN_OFF, "Retired")])
def test_standby_that_the_owner_has_given_up_is_retired_without_a_replacement(settings, role):
    assert roles_in(plan_standbys(state(b=settings, c=OFFLINE)).spec) == {"a": "Primary", "b": role}


def test_node_that_lacks_a_device_of_the_pod_gets_no_copy():
    alone = volume(placements=volume().spec.placements[:1])
    camera = needing(resources={"requests": {"edgekube.io/camera": "1"}})
    assert roles_in(plan_standbys(state(alone, pods=[camera])).spec) == {"a": "Primary"}
    assert "b" in roles_in(plan_standbys(state(alone, pods=[pod()])).spec)


@pytest.mark.parametrize(
    ("key", "is_replaced"), [("node.kubernetes.io/memory-pressure", False), ("stolen", True)]
)
def test_standby_is_replaced_after_an_administrator_has_tainted_it(key, is_replaced):
    found = state(pods=[pod()], b={"taints": [{"key": key, "effect": "NoSchedule"}]})
    assert ("c" in roles_in(plan_standbys(found).spec)) is is_replaced


@pytest.mark.parametrize(("next_pods", "roles"), [([], 1), ([pod("")], 2)])
def test_no_standby_is_chosen_until_a_pod_is_known(next_pods, roles):
    alone = volume(placements=volume().spec.placements[:1])
    planned = plan_standbys(state(alone, next_pods=next_pods, same_pods_seconds=600))
    assert (len(planned.spec.placements), "no pod has used" in planned.message) == (roles, not next_pods)


@pytest.mark.parametrize(
    ("free", "copy", "is_replaced"),
    [(99, {"error": "full"}, True), (100, {"error": "x"}, False), (99, {}, False)],
)
def test_standby_without_room_for_its_first_copy_is_replaced(free, copy, is_replaced):
    current = volume(copy=copy, reports={"a": {"usedBytes": 100}, "b": {"state": "Pending"}})
    found = state(current, pods=[pod()], free_disk_bytes={"b": free, "c": 500}.get)
    assert ("c" in roles_in(plan_standbys(found).spec)) is is_replaced


def test_busy_node_keeps_its_copy_but_cannot_take_the_pod():
    user = needing(ports=[{"containerPort": 53, "hostPort": 53}])
    other = replace(
        user, metadata=replace(user.metadata, uid="other"), spec=replace(user.spec, node_name="b")
    )
    found = state(pods=[user], other_pods=[other])
    assert "free ports" in target_refusal(found, "b")
    assert target_refusal(found, "c") == ""
    assert "free ports" in planned_status(found, Plan(spec=found.spec)).failover_obstacle
    assert not planned_status(state(pods=[user]), Plan(spec=found.spec)).failover_obstacle
    assert roles_in(plan_standbys(found).spec) == {"a": "Primary", "b": "Standby"}


@pytest.mark.parametrize(("roles", "checks_others"), [({}, False), ({"c": "Standby"}, True)])
def test_other_nodes_are_checked_only_while_the_volumes_of_a_pod_disagree(roles, checks_others):
    checked = set()
    plan_standbys(state(pods=[pod()], siblings=[volume(roles=roles)], free_disk_bytes=checked.add))
    assert ("c" in checked) is checks_others


def test_no_node_may_take_the_volume_until_a_pod_is_known():
    assert candidates(state(pods=[pod()])) == ["b", "c"]
    assert candidates(state()) == []


def test_pod_with_a_volume_that_is_not_a_claim_can_move():
    scratch = core_v1.Volume(name="tmp", empty_dir=core_v1.EmptyDirVolumeSource())
    user = replace(pod(), spec=replace(pod().spec, volumes=(*pod().spec.volumes, scratch)))
    assert target_refusal(state(pods=[user]), "b") == ""


@cases(
    "spec, handlers, is_refused",
    {
        "handler is missing": ({"runtimeClassName": "safe"}, ["crun"], True),
        "runtime is down": ({"runtimeClassName": "safe"}, [], False),
        "default runtime": ({}, ["crun"], False),
    },
)
def test_node_is_refused_only_for_a_handler_that_it_is_known_to_lack(spec, handlers, is_refused):
    found = state(pods=[pod(**spec)], runtime_handlers={"safe": "gvisor"}, b={"handlers": handlers})
    assert ("runtime handler" in target_refusal(found, "b")) is is_refused


def test_required_neighbor_counts_if_it_moves_with_the_volume():
    term = {"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "db"}}}
    follower = pod(affinity={"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}})
    metadata = replace(follower.metadata, name="main", uid="main", labels={"app": "db"})
    neighbor = replace(pod(affinity={"nodeAffinity": {}}), metadata=metadata)
    host = {"labels": {"host": "b"}}
    assert target_refusal(state(pods=[follower, neighbor], b=host), "b") == ""
    assert "affinity" in target_refusal(state(pods=[follower], b=host), "b")


def test_busy_node_receives_a_copy_only_if_no_other_node_can():
    alone = volume(placements=volume().spec.placements[:1])
    user = needing(ports=[{"containerPort": 53, "hostPort": 53}])
    other = replace(
        user, metadata=replace(user.metadata, uid="other"), spec=replace(user.spec, node_name="b")
    )
    for settings, standby in [({}, "c"), (OFFLINE, "b")]:
        planned = plan_standbys(state(alone, pods=[user], other_pods=[other], c=settings))
        assert roles_in(planned.spec) == {"a": "Primary", standby: "Standby"}


@pytest.mark.parametrize(("primary", "role"), [({}, "Retired"), (WRITTEN_OFF, "Standby")])
def test_forbidden_standby_keeps_its_role_only_after_the_primary_was_lost(primary, role):
    found = state(a=primary, pods=[pod(nodeSelector={"usb": "yes"})])
    assert roles_in(without_forbidden_standbys(found, found.spec))["b"] == role


def test_copy_that_remains_on_a_forbidden_node_is_reported():
    current = volume(copies=3, roles={"c": "Retired"}, reports={name: {"hasCopy": True} for name in "bc"})
    found = state(current, pods=[pod(nodeSelector={"usb": "yes"})], b={"labels": {"usb": "yes"}})
    message = plan_standbys(found).message
    assert [name for name in "abc" if f"Node {name} keeps its last copy" in message] == ["c"]


TAINTED = {"taints": [{"key": "x", "effect": "NoSchedule"}]}


@cases(
    "changes, fields, reason",
    {
        "same standby": ({}, {"siblings": [volume()]}, ""),
        "different standbys": (
            {},
            {"siblings": [volume(roles={"b": "Retired", "c": "Standby"})]},
            "on other nodes",
        ),
        "unprotected volume": (
            {},
            {"siblings": [volume(copies=1, roles={"b": "Deleted"})]},
            "has no standby copy",
        ),
        "only standby refuses the pod": ({}, {"b": TAINTED}, "taint"),
        "second standby accepts it": ({"roles": {"c": "Standby"}}, {"b": TAINTED}, ""),
        "cordon": ({}, {"b": {"unschedulable": True}}, ""),
        "no copy is required": ({"copies": 1}, {"b": TAINTED}, ""),
        "primary is offline": ({}, {"a": OFFLINE, "b": TAINTED}, ""),
        "move": (
            {"transition": {"action": "Move", "fromNode": "a", "toNode": "b"}},
            {"siblings": [volume(copies=1)]},
            "",
        ),
    },
)
def test_only_a_lasting_obstacle_to_a_failover_is_reported(changes, fields, reason):
    obstacle = failover_obstacle(state(volume(**changes), pods=[pod()], **fields))
    assert bool(obstacle) is bool(reason)
    assert reason in obstacle


def test_standby_that_has_registered_again_without_a_status_stays():
    found = state(pods=[pod()])
    found.nodes["b"] = replace(found.nodes["b"], status=replace(found.nodes["b"].status, conditions=()))
    assert roles_in(plan_standbys(found).spec) == {"a": "Primary", "b": "Standby"}


@cases(
    "parameters, has_copy, is_replaced",
    {
        "first copy": ({"copies": "2"}, False, True),
        "other disk": ({"path": "/usb"}, False, False),
        "later copy": ({}, True, False),
    },
)
def test_free_space_matters_only_for_a_first_copy_on_the_measured_disk(parameters, has_copy, is_replaced):
    reports = {"a": {"usedBytes": 100}, "b": {"state": "Pending", "hasCopy": has_copy}}
    found = state(
        volume(copy={"error": "failed"}, reports=reports),
        pods=[pod()],
        storage_class=storage_class(parameters=parameters),
        free_disk_bytes={"b": 99, "c": 500}.get,
    )
    assert ("c" in roles_in(plan_standbys(found).spec)) is is_replaced
