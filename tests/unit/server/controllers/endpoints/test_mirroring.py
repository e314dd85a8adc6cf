"""Tests how manually created Endpoints are mirrored to EndpointSlices."""

from itertools import count

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.endpoints.mirroring import MANAGER, plan, should_mirror
from edgekube.server.controllers.endpoints.plan import MAX_ENDPOINTS_PER_SLICE, SKIP_MIRROR

META = meta_v1.ObjectMeta(name="s", namespace="default", uid="u", labels={"own": "x"})
PLAIN = core_v1.Service(metadata=META)


def endpoints(*subsets, **meta):
    return core_v1.Endpoints(metadata=msgspec.structs.replace(META, **meta), subsets=subsets)


def subset(*ready, unready=(), port=80):
    return core_v1.EndpointSubset(
        addresses=tuple(core_v1.EndpointAddress(ip=ip) for ip in ready),
        not_ready_addresses=tuple(core_v1.EndpointAddress(ip=ip) for ip in unready),
        ports=(core_v1.EndpointPort(name="http", port=port),),
    )


@pytest.mark.parametrize(
    ("found", "service", "expected"),
    [
        (endpoints(), PLAIN, True),
        (None, PLAIN, False),
        (endpoints(), None, False),
        (endpoints(labels={SKIP_MIRROR: "true"}), PLAIN, False),
        (endpoints(annotations={"control-plane.alpha.kubernetes.io/leader": "{}"}), PLAIN, False),
        (endpoints(), core_v1.Service(metadata=META, spec=core_v1.ServiceSpec(selector={"a": "b"})), False),
    ],
)
def test_only_eligible_endpoints_of_a_service_without_a_selector_are_mirrored(found, service, expected):
    assert should_mirror(found, service) is expected


def slice_entries(slices):
    return {
        (endpoint_slice.address_type, endpoint_slice.ports[0].port, end.addresses[0], end.conditions.ready)
        for endpoint_slice in slices
        for end in endpoint_slice.endpoints
    }


def test_endpoints_are_mirrored_to_one_slice_per_ip_family_and_port_set():
    found = plan(
        endpoints(subset("192.0.2.1", "fd00::1", unready=["192.0.2.2"]), subset("192.0.2.1", port=81)), []
    )
    assert slice_entries(found.create) == {
        ("IPv4", 80, "192.0.2.1", True),
        ("IPv4", 80, "192.0.2.2", False),
        ("IPv6", 80, "fd00::1", True),
        ("IPv4", 81, "192.0.2.1", True),
    }
    assert len(found.create) == 3
    for endpoint_slice in found.create:
        assert endpoint_slice.metadata.labels == {
            "own": "x",
            SERVICE_NAME_LABEL: "s",
            MANAGED_BY_LABEL: MANAGER,
        }
        assert endpoint_slice.metadata.owner_references[0].kind == "Endpoints"


ADDRESSES = st.sets(st.integers(1, 250), max_size=250)


@given(st.lists(ADDRESSES, min_size=1, max_size=4))
def test_mirrored_endpoint_slices_track_every_change_to_the_endpoints(states):
    """Applying a plan produces exactly the desired endpoints, and the next plan is empty."""
    numbers = count()
    slices = {}
    for state in states:
        desired = endpoints(subset(*(f"192.0.2.{number}" for number in sorted(state))))
        decided = plan(desired, list(slices.values()))
        for endpoint_slice in decided.create:
            name = f"s-{next(numbers)}"
            meta = msgspec.structs.replace(endpoint_slice.metadata, name=name)
            slices[name] = msgspec.structs.replace(endpoint_slice, metadata=meta)
        slices |= {endpoint_slice.metadata.name: endpoint_slice for endpoint_slice in decided.update}
        for endpoint_slice in decided.delete:
            del slices[endpoint_slice.metadata.name]
        assert {address for _, _, address, _ in slice_entries(slices.values())} == {
            f"192.0.2.{n}" for n in state
        }
        assert sum(len(endpoint_slice.endpoints) for endpoint_slice in slices.values()) == len(state)
        assert all(
            0 < len(endpoint_slice.endpoints) <= MAX_ENDPOINTS_PER_SLICE for endpoint_slice in slices.values()
        )
        again = plan(desired, list(slices.values()))
        assert (again.create, again.update, again.delete) == ((), (), ())
