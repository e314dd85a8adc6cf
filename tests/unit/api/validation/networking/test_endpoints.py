"""Addresses that no endpoint has, and what ControllerRevisions keep."""

import pytest

from edgekube.api import validation
from edgekube.api.kinds.apps_v1 import CONTROLLER_REVISIONS
from edgekube.api.kinds.core_v1 import ENDPOINTS
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES

SPECIAL = {
    "127.0.0.1": "may not be in the loopback range (127.0.0.0/8, ::1/128)",
    "::1": "may not be in the loopback range (127.0.0.0/8, ::1/128)",
    "169.254.169.254": "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
    "fe80::1": "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
    "224.0.0.5": "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
    "0.0.0.0": "may not be unspecified (0.0.0.0)",
}


def endpoints(address, name="web", part="addresses"):
    subset = {part: [{"ip": address}], "ports": [{"port": 80, "protocol": "TCP"}]}
    return {"metadata": {"name": name, "namespace": "default"}, "subsets": [subset]}


def piece(address, name="web-1", kind=""):
    return {
        "metadata": {"name": name, "namespace": "default"},
        "addressType": kind or ("IPv6" if ":" in address else "IPv4"),
        "endpoints": [{"addresses": [address]}],
    }


def told(row, tree):
    return [(cause.field, cause.message) for cause in validation.create(row, tree)]


@pytest.mark.parametrize("address", SPECIAL)
def test_addresses_that_mean_something_else_on_every_node_are_refused(address):
    why = f'Invalid value: "{address}": {SPECIAL[address]}'
    assert told(ENDPOINTS, endpoints(address)) == [("subsets[0].addresses[0].ip", why)]
    unready = endpoints(address, part="notReadyAddresses")
    assert told(ENDPOINTS, unready) == [("subsets[0].notReadyAddresses[0].ip", why)]
    assert told(ENDPOINT_SLICES, piece(address)) == [("endpoints[0].addresses[0]", why)]


def test_other_addresses_are_fine():
    assert told(ENDPOINTS, endpoints("10.0.0.1")) == told(ENDPOINT_SLICES, piece("fd00::1")) == []
    assert told(ENDPOINT_SLICES, piece("localhost", kind="FQDN")) == []
    # A server whose machine has no network yet.
    assert told(ENDPOINTS, endpoints("127.0.0.1", "kubernetes")) == []
    assert told(ENDPOINT_SLICES, piece("127.0.0.1", "kubernetes")) == []


def test_revisions_have_data_that_stay_and_numbers_from_0():
    tree = {"metadata": {"name": "r", "namespace": "default"}, "data": {"a": 1}, "revision": 1}
    assert told(CONTROLLER_REVISIONS, tree) == []
    negative = "Invalid value: -1: must be greater than or equal to 0"
    assert told(CONTROLLER_REVISIONS, {**tree, "revision": -1}) == [("revision", negative)]
    bare = {"metadata": tree["metadata"], "revision": 1}
    assert told(CONTROLLER_REVISIONS, bare) == [("data", "Required value: data is mandatory")]
    held = {**tree, "metadata": {**tree["metadata"], "resourceVersion": "1"}}
    assert validation.update(CONTROLLER_REVISIONS, {**held, "revision": 2}, held) == []
    (cause,) = validation.update(CONTROLLER_REVISIONS, {**held, "data": {"a": 2}}, held)
    assert (cause.field, cause.message.endswith("field is immutable")) == ("data", True)
