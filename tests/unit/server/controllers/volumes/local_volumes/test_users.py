"""Tests that no path takes a volume's data to a node on which its pod may not run, even without a pod."""

import pytest
from msgspec.structs import replace

from edgekube.api.types import meta_v1
from edgekube.server.controllers.volumes.local_volumes.plan import plan, planned_status
from edgekube.server.controllers.volumes.local_volumes.users import (
    has_departing_users,
    known_users,
    workload_of,
)
from tests.support.controllers.local_volumes import (
    CLAIM,
    OFFLINE,
    WRITTEN_OFF,
    persistent_volume,
    pod,
    roles_in,
    state,
    volume,
)
from tests.support.tables import cases

TRUSTED = {"node-restriction.kubernetes.io/trusted": "yes"}
TERM = {"matchExpressions": [{"key": key, "operator": "Exists"} for key in TRUSTED]}
AFFINITY = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [TERM]}}}
ALONE = {"placements": volume().spec.placements[:1]}
PATHS = {
    "new standby": (ALONE, {}, "Standby"),
    "existing standby": ({}, {}, "Standby"),
    "standby of an offline primary": ({}, OFFLINE, "Standby"),
    "move in progress": ({"transition": {"action": "Move", "fromNode": "a", "toNode": "b"}}, {}, "Standby"),
    "move": (ALONE | {"copies": 1, "request": {"id": "r", "action": "Move", "node": "b"}}, {}, "Standby"),
    "failover": ({}, WRITTEN_OFF, "Primary"),
    **{
        action: ({"request": {"id": "r", "action": action, "node": "b"}}, WRITTEN_OFF, "Primary")
        for action in ("UseStandby", "Restore", "Import")
    },
}
CONSTRAINTS = {
    "selector": ({"nodeSelector": TRUSTED}, {}),
    "affinity": ({"affinity": AFFINITY}, {}),
    "taint": ({}, {"taints": [{"key": "public", "effect": "NoSchedule"}]}),
}


def recorded(current, user):
    return replace(current, status=planned_status(found := state(current, pods=[user]), plan(found)))


def settled(current, **fields):
    """Return the spec after the steps that need no response from a node."""
    persistent = persistent_volume()
    for _ in range(4):
        planned = plan(found := state(current, persistent=persistent, same_pods_seconds=600, **fields))
        persistent = planned.persistent or persistent
        current = replace(current, spec=planned.spec, status=planned_status(found, planned))
    return current.spec


@cases("changes, primary, role", PATHS)
def test_data_reaches_only_the_nodes_on_which_its_pod_may_run(changes, primary, role):
    for spec, forbidden in CONSTRAINTS.values():
        current = recorded(volume(**changes), pod())
        moments = {
            "pod exists": (current, {"pods": [pod(**spec)]}),
            "pod is gone": (recorded(current, pod(**spec)), {}),
            "template was changed": (current, {"next_pods": [pod("", **spec)]}),
            "template is rejected": (current, {"rejected_pods": [pod("", **spec)]}),
        }
        for moment, (start, fields) in moments.items():
            assert roles_in(settled(start, a=primary, b={"labels": TRUSTED}, **fields))["b"] == role, moment
            assert roles_in(settled(start, a=primary, b=forbidden, **fields)).get("b") != role, moment


@pytest.mark.parametrize(("field", "role"), [("pods", "Standby"), ("next_pods", "Retired")])
def test_node_name_is_a_restriction_only_in_a_template(field, role):
    assert roles_in(settled(volume(), **{field: [pod("a")]}))["b"] == role


@pytest.mark.parametrize(("seconds", "count"), [(59, 2), (60, 1)])
def test_restarting_pod_still_counts_beside_another_pod(seconds, count):
    other = replace(pod(), metadata=replace(pod().metadata, name="debug"))
    current = recorded(volume(), pod(nodeSelector=TRUSTED))
    assert len(known_users(state(current, pods=[other], same_pods_seconds=seconds))) == count


@pytest.mark.parametrize(("labels", "primary"), [(TRUSTED, "a"), ({}, "c")])
def test_import_avoids_a_primary_on_which_the_next_pod_may_not_run(labels, primary):
    current = volume(request={"id": "r", "action": "Import"}, reports={"a": {"handover": "r"}})
    spec = settled(
        current, a={"labels": labels}, c={"labels": TRUSTED}, next_pods=[pod("", nodeSelector=TRUSTED)]
    )
    assert roles_in(spec)[primary] == "Primary"


def test_required_anti_affinity_excludes_a_new_standby():
    term = {"topologyKey": "host", "labelSelector": {}}
    user = pod(affinity={"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}})
    other = replace(pod("b"), metadata=replace(user.metadata, name="other", uid="other"))
    fields = {"pods": [user], "b": {"labels": {"host": "b"}}, "c": OFFLINE}
    assert "b" in roles_in(settled(volume(**ALONE), **fields))
    assert "b" not in roles_in(settled(volume(**ALONE), other_pods=[other], **fields))


@pytest.mark.parametrize(("labels", "secrets"), [(TRUSTED, ("pull",)), ({}, None)])
def test_pull_secret_is_named_only_while_the_pod_may_run_on_all_standbys(labels, secrets):
    user = pod(nodeSelector=TRUSTED, imagePullSecrets=[{"name": "pull"}])
    spec = settled(
        volume(reports={"a": {"state": "Missing"}}), claim=CLAIM, pods=[user], b={"labels": labels}
    )
    assert (spec.standby_images and spec.standby_images.pull_secrets) == secrets


@pytest.mark.parametrize("path", ["new standby", "move"])
@pytest.mark.parametrize("handler", ["crun", "gvisor"])
def test_data_goes_only_to_a_node_with_the_runtime_handler_of_its_pod(path, handler):
    spec = settled(
        volume(**PATHS[path][0]),
        claim=CLAIM,
        pods=[pod(runtimeClassName="safe")],
        runtime_handlers={"safe": "gvisor"},
        b={"handlers": [handler]},
    )
    assert ("b" in roles_in(spec)) == (handler == "gvisor")
    assert path == "move" or spec.standby_images.outlines[0].runtime_class_name == "safe"


@pytest.mark.parametrize(("phase", "is_refused"), [("Running", True), ("Pending", False)])
def test_move_does_not_stop_a_pod_that_its_target_could_not_start(phase, is_refused):
    moving = volume(reports={"b": {"imageError": "No profile."}}, **PATHS["move in progress"][0])
    spec = settled(moving, claim=CLAIM, pods=[pod(phase=phase)])
    assert (spec.transition is None) is is_refused
    assert bool(spec.handover) is not is_refused


@cases(
    "kind, name, labels, expected",
    {
        "revision": ("ReplicaSet", "db-abc", {"pod-template-hash": "abc"}, "Deployment/db"),
        "plain ReplicaSet": ("ReplicaSet", "db-abc", {}, "ReplicaSet/db-abc"),
        "scheduled run": ("Job", "db-29000000", {}, "CronJob/db"),
        "plain Job": ("Job", "db-1", {}, "Job/db-1"),
        "other kind": ("DaemonSet", "db-29000000", {"pod-template-hash": "abc"}, "DaemonSet/db-29000000"),
    },
)
def test_pod_belongs_to_the_workload_that_controls_it(kind, name, labels, expected):
    owner = meta_v1.OwnerReference(api_version="v1", kind=kind, name=name, uid="1", controller=True)
    owners = (replace(owner, name="other", controller=False), owner)
    meta = replace(pod().metadata, labels=labels, owner_references=owners)
    assert workload_of(replace(pod(), metadata=meta)) == expected


def test_many_equal_pods_do_not_push_a_restriction_out_of_the_record():
    found = state(pods=[*[pod()] * 40, pod(nodeSelector=TRUSTED)])
    assert [each.node_selector for each in planned_status(found, plan(found)).users] == [{}, TRUSTED]


@pytest.mark.parametrize(("seconds", "expected"), [(59, True), (60, False)])
def test_missing_pod_is_checked_again_for_a_minute(seconds, expected):
    assert has_departing_users(state(recorded(volume(), pod()), same_pods_seconds=seconds)) is expected
