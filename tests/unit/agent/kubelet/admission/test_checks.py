"""Test the node's pod admission checks and their kubelet-compatible rejection messages."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.admission.checks import NodeSnapshot, Requests, admitted_pods, check_admission
from edgekube.api.types import core_v1
from tests.support.kubelet.kubelet_harness import make_pod


def node_snapshot(*pods, allocatable=None, labels=None, taints=()):
    return NodeSnapshot(
        name="pi",
        labels=labels or {},
        taints=taints,
        pods=pods,
        requests=Requests(),
        allocatable=allocatable
        or {"cpu": "4", "memory": "1Gi", "pods": "3", "ephemeral-storage": "8Gi", "example.com/gpu": "1"},
    )


def pod_requesting(name="a", uid=None, **requests):
    container = {
        "name": "main",
        "resources": {"requests": {k.replace("_", "-"): v for k, v in requests.items()}},
    }
    return make_pod({"containers": [container]}, name=name, uid=uid or f"uid-{name}")


@pytest.mark.parametrize(
    ("pod", "details"),
    [
        (pod_requesting(cpu="3500m"), "cpu, requested: 3500, used: 1000, capacity: 4000"),
        (
            pod_requesting(memory="1Gi", cpu="1m"),
            "memory, requested: 1073741824, used: 104857600, capacity: 1073741824",
        ),
        (
            pod_requesting(ephemeral_storage="9Gi"),
            "ephemeral-storage, requested: 9663676416, used: 0, capacity: 8589934592",
        ),
        (pod_requesting(**{"example.com/gpu": "2"}), "example.com/gpu, requested: 2, used: 0, capacity: 1"),
    ],
)
def test_node_admission_error_names_the_resource_that_is_insufficient(pod, details):
    rejection = check_admission(pod, node_snapshot(pod_requesting("other", cpu="1", memory="100Mi")))
    assert rejection is not None
    assert rejection.reason == f"OutOf{details.partition(',')[0]}"
    assert rejection.message == f"Pod was rejected: Node didn't have enough resource: {details}"


def test_node_admission_ignores_an_extended_resource_that_the_node_does_not_advertise():
    assert check_admission(pod_requesting(**{"example.com/license": "1"}), node_snapshot()) is None
    assert check_admission(pod_requesting(**{"hugepages-2Mi": "2Mi"}), node_snapshot()) is not None


def test_node_admission_enforces_the_maximum_pod_count():
    others = [pod_requesting(name) for name in "bcd"]
    rejection = check_admission(pod_requesting(), node_snapshot(*others))
    assert (rejection.reason, rejection.message.rpartition(": ")[0]) == (
        "OutOfpods",
        "Pod was rejected: Node didn't have enough resource: pods, requested: 1, used: 3, capacity",
    )
    assert check_admission(pod_requesting(), node_snapshot(*others[:2])) is None


def test_node_admission_uses_the_updated_resource_requests_of_a_changed_pod():
    snapshot = node_snapshot(pod_requesting("b", cpu="1"))
    assert check_admission(pod_requesting(cpu="3"), snapshot) is None
    grown = NodeSnapshot(
        name="pi",
        labels={},
        taints=(),
        allocatable=snapshot.allocatable,
        pods=(pod_requesting("b", cpu="2"),),
        requests=snapshot.requests,
    )
    assert check_admission(pod_requesting(cpu="3"), grown) is not None


def pod_with_host_ports(name, *numbers, **fields):
    listed = [{"containerPort": 1, "hostPort": n, **fields} for n in numbers]
    return make_pod({"containers": [{"name": "main", "ports": listed}]}, name=name, uid=f"uid-{name}")


@pytest.mark.parametrize(
    ("pod", "refused"),
    [
        (pod_with_host_ports("a", 80), True),
        (pod_with_host_ports("a", 81), False),
        (pod_with_host_ports("a", 80, protocol="UDP"), False),
        (pod_with_host_ports("a", 80, hostIP="10.0.0.2"), True),
        (pod_with_host_ports("a"), False),
    ],
)
def test_node_admission_rejects_a_pod_with_conflicting_host_ports(pod, refused):
    rejection = check_admission(pod, node_snapshot(pod_with_host_ports("b", 79, 80)))
    assert (rejection.reason if rejection else "") == ("NodePorts" if refused else "")


def test_same_host_port_on_different_host_ips_does_not_conflict():
    assert (
        check_admission(
            pod_with_host_ports("a", 80, hostIP="10.0.0.1"),
            node_snapshot(pod_with_host_ports("b", 80, hostIP="10.0.0.2")),
        )
        is None
    )


@pytest.mark.parametrize(("tolerations", "refused"), [([], True), ([{"operator": "Exists"}], False)])
def test_node_admission_rejects_a_pod_that_does_not_tolerate_a_no_execute_taint(tolerations, refused):
    taint = core_v1.Taint(key="broken", effect="NoExecute")
    pod = make_pod({"tolerations": tolerations})
    rejection = check_admission(
        pod, node_snapshot(taints=(taint, core_v1.Taint(key="busy", effect="NoSchedule")))
    )
    assert (rejection is not None) is refused
    if refused:
        assert rejection.message.endswith(
            "Predicate TaintToleration failed: node(s) had untolerated taint(s)"
        )


def test_node_admission_does_not_count_finished_pods_or_the_pod_being_admitted():
    ended = make_pod(name="ended", uid="uid-ended")
    ended = type(ended)(metadata=ended.metadata, spec=ended.spec, status=core_v1.PodStatus(phase="Succeeded"))
    own = make_pod(name="own", uid="uid-own")
    other = make_pod(name="other", uid="uid-other")
    assert admitted_pods([ended, own, other], "uid-own") == (other,)


@given(st.lists(st.tuples(st.integers(0, 2000), st.integers(0, 512)), max_size=12))
def test_node_admission_never_admits_pods_beyond_the_allocatable_resources(pod_requests):
    admitted = []
    for number, (cpu, memory) in enumerate(pod_requests):
        pod = pod_requesting(f"p{number}", cpu=f"{cpu}m", memory=f"{memory}Mi")
        if check_admission(pod, node_snapshot(*admitted)) is None:
            admitted.append(pod)
    amounts = [pod.spec.containers[0].resources.requests for pod in admitted]
    assert sum(int(a["cpu"][:-1]) for a in amounts) <= 4000
    assert sum(int(a["memory"][:-2]) for a in amounts) <= 1024
    assert len(admitted) <= 3
