"""Tests the conditions, ports and size of the EndpointSlices that are built from a Service's pods."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.types import core_v1, discovery_v1
from edgekube.server.controllers.endpoints.plan import (
    HEADLESS,
    MAX_ENDPOINTS_PER_SLICE,
    endpoints_object,
    plan,
)
from edgekube.server.controllers.endpoints.pod_endpoints import PodEndpoint, pod_endpoints

replace = msgspec.structs.replace
GONE = "2026-01-01T00:00:00Z"


def service(make, *ports, **spec):
    ports = ports or (core_v1.ServicePort(port=80, target_port=8080, protocol="TCP"),)
    return core_v1.Service(
        metadata=make.meta("web"), spec=core_v1.ServiceSpec(selector={"app": "web"}, ports=ports, **spec)
    )


def pod(make, ip="10.42.0.5", *, ports=(), **fields):
    created = make.pod(**{"node": "n1", "ready": 1.0, **fields})
    containers = (core_v1.Container(name="web", image="web:1", ports=ports),)
    status = replace(created.status, pod_ip=ip, pod_ips=(core_v1.PodIP(ip=ip),) if ip else ())
    return replace(created, spec=replace(created.spec, containers=containers), status=status)


cases = [
    ({}, (True, True, False)),
    ({"ready": None}, (False, False, False)),
    ({"deletion_timestamp": GONE}, (False, True, True)),
    ({"ready": None, "deletion_timestamp": GONE}, (False, False, True)),
]


@pytest.mark.parametrize(("fields", "expected"), cases)
def test_endpoint_conditions_reflect_pod_readiness_and_termination(make, fields, expected):
    (found,) = pod_endpoints(service(make), [pod(make, **fields)], {}, "IPv4")
    conditions = found.endpoint.conditions
    assert (conditions.ready, conditions.serving, conditions.terminating) == expected


def test_publish_not_ready_addresses_marks_an_unready_pod_as_a_ready_endpoint(make):
    published = service(make, publish_not_ready_addresses=True)
    (found,) = pod_endpoints(published, [pod(make, ready=None)], {}, "IPv4")
    assert found.endpoint.conditions.ready
    assert not found.endpoint.conditions.serving


@pytest.mark.parametrize(
    "fields", [{"phase": "Succeeded"}, {"ip": ""}, {"node": ""}, {"labels": {"app": "x"}}]
)
def test_finished_unscheduled_unselected_or_addressless_pod_is_not_an_endpoint(make, fields):
    assert not pod_endpoints(service(make), [pod(make, **fields)], {}, "IPv4")


def test_mirror_pod_is_not_a_service_endpoint(make):
    """A node chooses the labels of its mirror pods, so a stolen node could attract any Service's traffic."""
    backend = pod(make)
    mirror = replace(backend.metadata, annotations={MIRROR_ANNOTATION: "x"})
    assert not pod_endpoints(service(make), [replace(backend, metadata=mirror)], {}, "IPv4")


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
def test_pod_with_a_loopback_address_is_left_out_of_endpoint_slices(make):
    loopback_pod = pod(make, "127.0.0.1")
    loopback_pod = replace(loopback_pod, spec=replace(loopback_pod.spec, host_network=True))
    assert len(pod_endpoints(service(make), [loopback_pod, pod(make)], {}, "IPv4")) == 1


def test_endpoints_contain_only_addresses_of_the_requested_ip_family(make):
    pods = [pod(make, "10.42.0.5"), pod(make, "fd00::5")]
    assert [b.endpoint.addresses for b in pod_endpoints(service(make), pods, {}, "IPv6")] == [("fd00::5",)]


def test_named_target_port_is_resolved_for_each_pod(make):
    named = service(make, core_v1.ServicePort(name="http", port=80, target_port="http", protocol="TCP"))
    pods = [
        pod(make, f"10.42.0.{n}", ports=(core_v1.ContainerPort(name="http", container_port=8000 + n),))
        for n in (1, 2)
    ]
    decided = plan(named, pod_endpoints(named, [*pods, pod(make, "10.42.0.9")], {}, "IPv4"), [], "IPv4")
    ports = sorted(tuple(port.port for port in endpoint_slice.ports) for endpoint_slice in decided.create)
    assert ports == [(), (8001,), (8002,)]


def ready_endpoints(addresses):
    conditions = discovery_v1.EndpointConditions(ready=True, serving=True, terminating=False)
    return [
        PodEndpoint(
            discovery_v1.Endpoint(addresses=(f"10.0.{n // 250}.{n % 250}",), conditions=conditions), ()
        )
        for n in sorted(addresses)
    ]


def applied(slices, decided, make):
    created = [
        replace(
            endpoint_slice,
            metadata=make.meta(f"s{number}-{len(slices)}", labels=endpoint_slice.metadata.labels),
        )
        for number, endpoint_slice in enumerate(decided.create)
    ]
    updated = {endpoint_slice.metadata.uid: endpoint_slice for endpoint_slice in decided.update}
    gone = {endpoint_slice.metadata.uid for endpoint_slice in decided.delete}
    return [updated.get(p.metadata.uid, p) for p in slices if p.metadata.uid not in gone] + created


@given(st.lists(st.sets(st.integers(0, 400), max_size=320), min_size=1, max_size=4))
def test_endpoint_slices_converge_to_exactly_the_desired_endpoints(make_any, histories):
    web = service(make_any)
    slices = []
    for addresses in histories:
        desired = ready_endpoints(addresses)
        slices = applied(slices, plan(web, desired, slices, "IPv4"), make_any)
        found = [endpoint.addresses for endpoint_slice in slices for endpoint in endpoint_slice.endpoints]
        assert sorted(found) == sorted(b.endpoint.addresses for b in desired)
        assert all(len(endpoint_slice.endpoints) <= MAX_ENDPOINTS_PER_SLICE for endpoint_slice in slices)
        assert slices
        again = plan(web, desired, slices, "IPv4")
        assert (again.create, again.update, again.delete) == ((), (), ())


def test_adding_one_pod_updates_only_one_endpoint_slice(make):
    web = service(make)
    desired = ready_endpoints(range(250))
    slices = applied([], plan(web, desired, [], "IPv4"), make)
    decided = plan(web, ready_endpoints(range(251)), slices, "IPv4")
    assert (len(decided.create), len(decided.update), len(decided.delete)) == (0, 1, 0)


def test_endpoint_slice_labels_and_owner_reference_identify_its_service(make):
    (endpoint_slice,) = plan(service(make, cluster_ip="None"), ready_endpoints({1}), [], "IPv4").create
    assert endpoint_slice.metadata.labels[SERVICE_NAME_LABEL] == "web"
    assert MANAGED_BY_LABEL in endpoint_slice.metadata.labels
    assert HEADLESS in endpoint_slice.metadata.labels
    assert endpoint_slice.metadata.owner_references[0].kind == "Service"


def test_legacy_endpoints_list_unready_pods_separately_and_omit_terminating_pods(make):
    pods = [
        pod(make, "10.42.0.1"),
        pod(make, "10.42.0.2", ready=None),
        pod(make, "10.42.0.3", deletion_timestamp=GONE),
    ]
    web = service(make)
    (subset,) = endpoints_object(web, pod_endpoints(web, pods, {}, "IPv4"), None).subsets
    assert [a.ip for a in subset.addresses] == ["10.42.0.1"]
    assert [a.ip for a in subset.not_ready_addresses] == ["10.42.0.2"]
    assert [port.port for port in subset.ports] == [8080]


@pytest.mark.parametrize(
    ("distribution", "zone", "nodes", "zones"),
    [
        ("", "z", (), ()),
        ("PreferClose", "z", (), ("z",)),
        ("PreferSameZone", "z", (), ("z",)),
        ("PreferSameZone", "", (), ()),
        ("PreferSameNode", "z", ("n1",), ("z",)),
        ("PreferSameNode", "", ("n1",), ()),
    ],
)
def test_traffic_distribution_sets_zone_and_node_hints_on_ready_endpoints(
    make, distribution, zone, nodes, zones
):
    node = make.node("n1", labels={"topology.kubernetes.io/zone": zone} if zone else {})
    desired = service(make, traffic_distribution=distribution)
    found = pod_endpoints(desired, [pod(make), pod(make, "10.42.0.6", ready=None)], {"n1": node}, "IPv4")
    hints = found[0].endpoint.hints or discovery_v1.EndpointHints()
    assert tuple(hint.name for hint in hints.for_nodes) == nodes
    assert tuple(hint.name for hint in hints.for_zones) == zones
    # An unready endpoint receives no traffic, so it has no hints.
    assert found[1].endpoint.hints is None
