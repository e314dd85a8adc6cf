"""Tests how topology-aware routing assigns endpoints to zones (KEP-2433)."""

from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.types import core_v1, discovery_v1
from edgekube.server.controllers.endpoints.pod_endpoints import ZONE, PodEndpoint
from edgekube.server.controllers.endpoints.topology_hints import (
    OVERLOAD_THRESHOLD,
    add_topology_hints,
    assign_zones,
    is_topology_aware,
    zone_cpu_ratios,
)

replace = msgspec.structs.replace
EVEN = {"a": 0.5, "b": 0.5}


@pytest.mark.parametrize(
    ("zones", "parts", "expected"),
    [
        ("ab", EVEN, "ab"),
        ("aabb", EVEN, "aabb"),
        # No endpoint may be overloaded by more than 20%, so zone b gets one endpoint from zone a.
        ("aaab", EVEN, "aaab".replace("aaa", "aab")),
        ("aaaa", EVEN, "aabb"),
        ("aaaa", {"a": 0.9, "b": 0.1}, "aaab"),
        ("aaaaaaaa", {"a": 0.9, "b": 0.1}, "aaaaaaab"),
        # With fewer endpoints than zones, there are no hints and every endpoint serves every zone.
        ("a", EVEN, None),
        ("ab", {"a": 1 / 3, "b": 1 / 3, "c": 1 / 3}, None),
        # There are no hints with a single zone, or if an endpoint's zone is missing or unknown.
        ("aa", {}, None),
        ("abx", EVEN, None),
    ],
)
def test_topology_hints_assign_endpoints_to_zones_in_proportion_to_cpu(zones, parts, expected):
    assert list(assign_zones(list(zones), parts)) == list(expected or [""] * len(zones))


def test_topology_hints_ignore_endpoints_that_receive_no_traffic():
    assert assign_zones(["a", None, "b", None], EVEN) == ["a", "", "b", ""]


@given(
    st.lists(st.sampled_from("abc"), max_size=30),
    st.lists(st.integers(1, 64), min_size=3, max_size=3),
)
def test_topology_hints_overload_no_zone_and_move_as_few_endpoints_as_possible(zones, cpus):
    parts = {zone: cpu / sum(cpus) for zone, cpu in zip("abc", cpus, strict=True)}
    found = assign_zones(zones, parts)
    if any(found):
        counts = Counter(found)
        assert all(
            len(zones) * part <= counts[zone] * OVERLOAD_THRESHOLD + 1e-9 for zone, part in parts.items()
        )
        moved = sum(now != was for now, was in zip(found, zones, strict=True))
        lacking = sum(max(0, counts[zone] - Counter(zones)[zone]) for zone in parts)
        assert moved == lacking
    else:
        assert found == [""] * len(zones)
    assert assign_zones(zones, parts) == found


def node(make, name, zone, cpu, *, ready="True", **labels):
    node = make.node(name)
    meta = replace(node.metadata, labels={**({ZONE: zone} if zone else {}), **labels})
    conditions = (core_v1.NodeCondition(type="Ready", status=ready),)
    status = replace(node.status, allocatable={"cpu": cpu} if cpu else {}, conditions=conditions)
    return replace(node, metadata=meta, status=status)


def test_zone_cpu_ratios_count_only_ready_worker_nodes(make):
    nodes = [
        node(make, "n1", "a", "4"),
        node(make, "n2", "b", "500m"),
        node(make, "n3", "b", "500m"),
        node(make, "n4", "b", "64", ready="False"),
        node(make, "n5", "c", "8", **{"node-role.kubernetes.io/control-plane": ""}),
    ]
    assert zone_cpu_ratios(nodes) == {"a": 0.8, "b": 0.2}
    assert zone_cpu_ratios(nodes[:1]) == {}
    assert zone_cpu_ratios([*nodes, node(make, "n6", "", "4")]) == {}
    assert zone_cpu_ratios([*nodes, node(make, "n6", "a", "")]) == {}


def test_topology_hints_are_removed_when_cpu_ratios_per_zone_become_unavailable():
    conditions = discovery_v1.EndpointConditions(ready=True, serving=True, terminating=False)
    found = [
        PodEndpoint(discovery_v1.Endpoint(addresses=(f"10.0.0.{n}",), conditions=conditions, zone=zone), ())
        for n, zone in enumerate("aab")
    ]
    hinted = add_topology_hints(found, {"a": 0.6, "b": 0.4})
    assert [b.endpoint.hints.for_zones[0].name for b in hinted] == ["a", "a", "b"]
    assert [b.endpoint.hints for b in add_topology_hints(hinted, {})] == [None] * 3


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [
        ({}, False),
        ({"service.kubernetes.io/topology-mode": "Auto"}, True),
        ({"service.kubernetes.io/topology-mode": "Disabled"}, False),
        ({"service.kubernetes.io/topology-aware-hints": "auto"}, True),
        (
            {
                "service.kubernetes.io/topology-mode": "x.io/own",
                "service.kubernetes.io/topology-aware-hints": "Auto",
            },
            False,
        ),
    ],
)
def test_service_annotations_determine_whether_routing_is_topology_aware(make, annotations, expected):
    meta = replace(make.meta("web"), annotations=annotations)
    assert is_topology_aware(core_v1.Service(metadata=meta, spec=core_v1.ServiceSpec())) is expected
