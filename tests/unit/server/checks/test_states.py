"""Tests the checks that need only the status of one object."""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.types import certificates_v1, core_v1, storage_v1
from edgekube.server.checks import states


def findings(check, kind, **fields):
    meta = {"name": "a", "annotations": {"edgekube.io/join-name": "pi"}}
    found = check(msgspec.convert({"metadata": meta, **fields}, kind), None)
    return [(each.reason, each.subject.kind, each.message) for each in found]


@pytest.mark.parametrize(
    ("phase", "expected"),
    [("Failed", [("VolumeNotReclaimed", "", "busy")]), ("Released", [])],
)
def test_only_a_failed_volume_is_a_problem(phase, expected):
    status = {"phase": phase, "message": "busy"}
    assert findings(states.check_volume, core_v1.PersistentVolume, status=status) == expected


@pytest.mark.parametrize(
    ("is_paused", "expected"), [(True, [("RolloutPaused", "DaemonSet", "wave 1")]), (False, [])]
)
def test_staged_rollout_is_a_problem_until_it_is_resumed(is_paused, expected):
    status = {"phase": "Paused", "workloadKind": "DaemonSet", "message": "wave 1"}
    assert (
        findings(states.check_rollout, StagedRollout, spec={"paused": is_paused}, status=status) == expected
    )


def test_only_an_undecided_join_request_is_a_problem():
    def find(user, *decisions):
        return findings(
            states.check_join_request,
            certificates_v1.CertificateSigningRequest,
            spec={"username": user, "request": "", "signerName": "a.io/b"},
            status={"conditions": [{"type": each, "status": "True"} for each in decisions]},
        )

    joining = "system:edgekube-join"
    assert find(joining) == [("JoinRequestWaiting", "Cluster", "The board pi has requested to join.")]
    assert find(joining, "Approved") == find(joining, "Denied") == find("joe") == []


def test_local_path_class_with_an_unknown_or_invalid_parameter_is_a_problem():
    def find(provisioner="edgekube.io/local-path", **parameters):
        return findings(
            states.check_storage_class,
            storage_v1.StorageClass,
            provisioner=provisioner,
            parameters=parameters,
        )

    assert "copies" in find(copys="2")[0][2]
    assert "must be a number" in find(copies="two")[0][2]
    assert find(copies="2", pathPattern="a") == find("example.com/csi", copys="2") == []


def test_out_of_service_taint_is_a_problem_when_the_node_is_back():
    def find(ready, key="node.kubernetes.io/out-of-service"):
        spec = {"taints": [{"key": key, "effect": "NoExecute"}]}
        status = {"conditions": [{"type": "Ready", "status": ready}]}
        return findings(states.check_node, core_v1.Node, spec=spec, status=status)

    assert find("True")[0][0] == "StillOutOfService"
    assert find("Unknown") == find("True", "other") == []


def test_configuration_that_the_pods_do_not_get_is_a_problem():
    status = {"workloadKind": "DaemonSet", "configObstacle": "missing", "configDrift": "undone"}
    assert findings(states.check_rollout_config, StagedRollout, status=status) == [
        ("ConfigNotApplied", "DaemonSet", "missing"),
        ("ConfigDiffers", "DaemonSet", "undone"),
    ]
    assert findings(states.check_rollout_config, StagedRollout) == []


@pytest.mark.parametrize(
    ("condition", "event", "expected"),
    [
        ("", "", "Check the driver's resizer."),
        ("Resizing", "", ""),
        ("Resizing", "quota exceeded", "quota exceeded"),
        ("ControllerResizeError", "", "no space"),
        ("NodeResizeError", "", "no space"),
        ("FileSystemResizePending", "an earlier failure", ""),
    ],
)
def test_expansion_is_a_problem_unless_its_driver_makes_progress(condition, event, expected):
    conditions = [{"type": condition, "status": "True", "message": "no space"}] if condition else []
    claim = {
        "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "disk", "resources": {"requests": {"storage": "2Gi"}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "conditions": conditions},
    }
    cluster = Mock(of=lambda _: {}, last_warning=lambda *_: event)
    found = states.check_claim(msgspec.convert(claim, core_v1.PersistentVolumeClaim), cluster)
    assert [each.message.endswith(expected) for each in found] == ([True] if expected else [])


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"providerID": "aws:///a/i-1"}, ["ExternalCloudNotSet"]),
        (
            {"taints": [{"key": "node.cloudprovider.kubernetes.io/uninitialized", "effect": "NoSchedule"}]},
            ["ExternalCloudNotSet"],
        ),
        ({"providerID": "edge://pi"}, []),
    ],
)
def test_instance_is_a_problem_if_the_server_expects_no_cloud_controller(spec, expected):
    meta = {"annotations": {"alpha.kubernetes.io/provided-node-ip": "192.0.2.1"}}
    found = findings(states.check_unexpected_instance, core_v1.Node, metadata=meta, spec=spec)
    assert [reason for reason, _, _ in found] == expected


@pytest.mark.parametrize(
    ("phase", "expected"), [("Complete", [("UpdateNotApplied", "", "Node b: kept")]), ("Progressing", [])]
)
def test_node_that_awaits_a_repair_is_a_problem_unless_a_rollout_may_still_bring_it(phase, expected):
    node = {"name": "b", "state": "Offline", "reason": "AwaitsRepair", "message": "kept"}
    assert findings(states.check_rollout, StagedRollout, status={"phase": phase, "nodes": [node]}) == expected
