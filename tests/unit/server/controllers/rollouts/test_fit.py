"""Tests where the next version of a pod may run. The pod is on node a, and node b has another pod."""

from functools import partial
from unittest.mock import AsyncMock

import msgspec
import pytest

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, resource_v1
from edgekube.server.controllers.rollouts.fit import find_fit
from edgekube.server.controllers.rollouts.placement import PlacementChecks
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.controllers.placement import placement_of
from tests.support.rollout_states import node, pod, workload
from tests.support.tables import cases

ANY_POD = {"labelSelector": {}, "topologyKey": "host"}
REQUIRED = {"requiredDuringSchedulingIgnoredDuringExecution": [ANY_POD]}
ON_B = {"nodeSelector": {"host": "b"}}
TAINT = [{"key": "stolen", "effect": "NoSchedule"}]


def container(**fields):
    return {"containers": [{"name": "main", "image": "app", **fields}]}


PORT = container(ports=[{"containerPort": 53, "hostPort": 53}])


def fit(spec, *, old=None, taints=(), neighbors=(), is_going_back=False):
    running = pod("a", spec=old)
    nodes = [node("a", taints=taints, labels={"host": "a"}), node("b", labels={"host": "b"})]
    placement = placement_of(nodes, [running, pod("b"), *neighbors])
    return find_fit(
        running, pod("new", spec={"nodeName": "", **spec}), placement=placement, is_going_back=is_going_back
    )


@cases(
    "spec, state, expected",
    {
        "no change": ({}, {}, "SAME_NODE"),
        "node name": ({"nodeName": "b"}, {}, "ELSEWHERE"),
        "selector": (ON_B, {}, "ELSEWHERE"),
        "architecture": ({"nodeSelector": {"kubernetes.io/arch": "riscv64"}}, {}, "NOWHERE"),
        "taint": ({}, {"taints": TAINT}, "CLOSED"),
        "taint in a rollback": ({}, {"taints": TAINT, "is_going_back": True}, "RETURN"),
        "toleration removed": ({}, {"taints": TAINT, "old": {"tolerations": TAINT}}, "ELSEWHERE"),
        "memory": (container(resources={"requests": {"memory": "2Gi"}}), {}, "NOWHERE"),
        "own port": (PORT, {"old": PORT}, "SAME_NODE"),
        "port of a neighbor": (PORT, {"neighbors": [pod("a2", spec=PORT)]}, "ELSEWHERE"),
        "pod affinity": ({"affinity": {"podAffinity": REQUIRED}}, {}, "ELSEWHERE"),
        "anti-affinity": ({"affinity": {"podAntiAffinity": REQUIRED}}, {"neighbors": [pod("a2")]}, "NOWHERE"),
        "spread": (
            {"topologySpreadConstraints": [ANY_POD | {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]},
            {"neighbors": [pod("a2"), pod("a3")]},
            "ELSEWHERE",
        ),
        "missing claim": (
            {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}]},
            {},
            "NOWHERE",
        ),
        "ephemeral volume": ({"volumes": [{"name": "v", "ephemeral": {}}]}, {}, "SAME_NODE"),
        "missing device": ({"resourceClaims": [{"name": "gpu", "resourceClaimName": "x"}]}, {}, "NOWHERE"),
        "preemption": (PORT | ON_B | {"priority": 9}, {"neighbors": [pod("b2", spec=PORT)]}, "ELSEWHERE"),
    },
)
def test_next_version_obeys_every_filter(spec, state, expected):
    assert fit(spec, **state).destination.name == expected


@pytest.mark.parametrize(
    ("permission", "spec"),
    [
        ("may_overlap", {"affinity": {"podAntiAffinity": REQUIRED}}),
        ("may_download", ON_B | {"imagePullSecrets": [{"name": "login"}]}),
    ],
)
def test_rules_limit_how_a_pod_is_replaced(permission, spec):
    assert getattr(fit({}), permission)
    assert not getattr(fit(spec), permission)


def test_another_scheduler_must_have_placed_a_pod_and_gets_no_successor():
    other = {"schedulerName": "other"}
    assert fit(other).is_refused
    known = fit(other, neighbors=[pod("b2", spec=other)])
    assert not known.is_refused and not known.allows_successor


async def test_two_pods_are_not_deleted_for_the_same_room():
    described = workload([pod("a1"), pod("a2")], new_spec=ON_B)
    placement = placement_of([node("a"), node("b", labels={"host": "b"})])
    checks = PlacementChecks(AsyncMock(return_value=placement), {})
    check = partial(checks.check, admitted=described.new_pod("new", ""), now=0)
    steps = [Step(Action.RECREATE, each, Goal(revision="new", id="new-0")) for each in replicas_of(described)]
    for expected in ([False, False], [True, False]):
        known = checks.begin(described, ())
        assert [checks.allows(known, step, fit=await check(known, step)) for step in steps] == expected


GPU = {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "gpu"}]}


def build(kind, **tree):
    return msgspec.convert({"metadata": {"name": "gpu", "namespace": "default"}, **tree}, kind)


def checks_with_gpus(placement, count):
    """Add GPUs to node a, and return the checks for pods that have the claim `GPU`."""
    pool = {"name": "a", "generation": 1, "resourceSliceCount": 1}
    gpus = [{"name": str(number)} for number in range(count)]
    spec = {"driver": "gpu", "nodeName": "a", "pool": pool, "devices": gpus}
    placement.snapshot.devices.class_changed(None, build(resource_v1.DeviceClass, spec={}))
    placement.snapshot.devices.slice_changed(None, build(resource_v1.ResourceSlice, spec=spec))
    request = {"name": "gpu", "exactly": {"deviceClassName": "gpu", "count": 1}}
    template = build(resource_v1.ResourceClaimTemplate, spec={"spec": {"devices": {"requests": [request]}}})
    return PlacementChecks(AsyncMock(return_value=placement), {Key("default", "gpu"): template})


@pytest.mark.parametrize(("holder", "expected"), [("a", "SAME_NODE"), ("other", "NOWHERE")])
async def test_next_version_gets_the_device_that_the_old_pod_releases(holder, expected):
    described = workload([pod("a")], new_spec=GPU)
    placement = placement_of([node("a")], described.pods)
    checks = checks_with_gpus(placement, 1)
    status = {
        "allocation": {
            "devices": {"results": [{"request": "gpu", "driver": "gpu", "pool": "a", "device": "0"}]}
        },
        "reservedFor": [{"resource": "pods", "name": holder, "uid": holder}],
    }
    placement.snapshot.devices.claim_changed(None, build(resource_v1.ResourceClaim, spec={}, status=status))
    step = Step(Action.RECREATE, replicas_of(described)[0], Goal(revision="new", id="new-0"))
    found = await checks.check(described, step, admitted=described.new_pod("new", ""), now=0)
    assert found.destination.name == expected
    admitted = {"new": described.new_pod("new", "")}
    assert await checks.check_together(described, [step], admitted=admitted, downloads={}) == [found]


@pytest.mark.parametrize(("count", "expected"), [(1, ["a", ""]), (2, ["a", "a"])])
async def test_two_moving_pods_do_not_count_on_the_same_device(count, expected):
    described = workload([pod("b"), pod("c")], new_spec=GPU)
    checks = checks_with_gpus(placement_of([node(name) for name in "abc"], described.pods), count)
    steps = [Step(Action.RECREATE, each, Goal(revision="new", id="new-0")) for each in replicas_of(described)]
    admitted = {"new": described.new_pod("new", "")}
    # The second round shows that the first has not changed the scheduler's own view.
    for _ in range(2):
        fits = await checks.check_together(described, steps, admitted=admitted, downloads={})
        assert [each.node for each in fits] == expected


def memory(amount):
    return container(resources={"requests": {"memory": amount, "cpu": "0"}})


@cases(
    "spec, state",
    {
        "rollback": ({"schedulerName": "other"}, {"is_going_back": True}),
        "node name": ({"schedulerName": "other", "nodeName": "a"}, {}),
    },
)
def test_rollback_and_named_node_wait_for_neither_a_scheduler_nor_a_taint(spec, state):
    assert not fit(spec, taints=TAINT, **state).is_refused


def test_rollback_leaves_a_closed_node_that_cannot_run_it():
    assert fit(ON_B, taints=TAINT).destination.name == "CLOSED"
    assert fit(ON_B, taints=TAINT, is_going_back=True).destination.name == "ELSEWHERE"


def test_node_still_downloads_first_for_a_pod_that_moves_with_the_same_pull_secret():
    login = {"imagePullSecrets": [{"name": "login"}]}
    assert fit(ON_B | login, old=login).may_download


@pytest.mark.parametrize(("amount", "expected"), [("64Mi", False), ("65Mi", True)])
def test_next_version_needs_room_if_any_request_grows(amount, expected):
    assert fit(memory(amount), old=memory("64Mi")).needs_room == expected


CSI = {"csi": {"driver": "disk", "volumeHandle": "1"}}


@cases(
    "mode, source, has_trial",
    {
        "exclusive": ("ReadWriteOncePod", CSI, False),
        "shared on a node": ("ReadWriteOnce", CSI, True),
        "no driver": ("ReadWriteOncePod", {"hostPath": {"path": "/data"}}, True),
    },
)
def test_only_an_exclusive_csi_mount_prevents_a_trial(mode, source, has_trial):
    spec = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    old = pod("a", spec=spec)
    claim = {
        "metadata": {"name": "data", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"accessModes": [mode], "volumeName": "disk"},
    }
    placement = placement_of([node("a")], [old])
    storage = placement.snapshot.storage
    storage.claims[Key("default", "data")] = msgspec.convert(claim, core_v1.PersistentVolumeClaim)
    storage.volumes["disk"] = msgspec.convert({"spec": source}, core_v1.PersistentVolume)
    found = find_fit(old, pod("a-next", spec=spec), placement=placement, is_going_back=False)
    assert (found.destination.name, found.allows_successor) == ("SAME_NODE", has_trial)
