"""Tests the validation of server options, mainly the pod and Service CIDRs."""

from pathlib import Path

import pytest

from edgekube.config.options import FAMILIES, ServerOptions, UpOptions, family_flags
from edgekube.config.paths import ServerPaths

PODS = "10.244.0.0/14"
PODS6 = "fd00:10:244::/48"
SERVICES = "10.96.0.0/16"
SERVICES6 = "fd00:10:96::/112"


@pytest.mark.parametrize(
    ("families", "pods", "services", "dns"),
    [
        ("IPv4", (PODS, ""), (SERVICES, ""), "10.96.0.10"),
        ("IPv6", ("", PODS6), ("", SERVICES6), "fd00:10:96::a"),
        ("IPv4,IPv6", (PODS, PODS6), (SERVICES, SERVICES6), "10.96.0.10"),
        ("IPv6,IPv4", (PODS, PODS6), (SERVICES, SERVICES6), "fd00:10:96::a"),
    ],
)
def test_every_ip_family_order_yields_valid_default_cidrs(families, pods, services, dns):
    assert families in FAMILIES
    flags = family_flags(families)
    options = ServerOptions(cluster_cidr=flags[1], service_cidr=flags[3])
    assert (options.cluster_cidrs, options.service_cidrs, options.cluster_dns) == (pods, services, dns)
    assert (":" in UpOptions(families=families).node_addresses[0]) == families.startswith("IPv6")


@pytest.mark.parametrize(
    ("pods", "services", "message"),
    [
        (f"{PODS},10.1.0.0/16", SERVICES, "at most one CIDR of each family"),
        (f"{PODS6},{PODS}", f"{SERVICES},{SERVICES6}", "first Service CIDR must be of the same"),
        ("fd00:10::/44", SERVICES6, "a multiple of 8"),
        (PODS6, "fd00::/64", "must be at least 108"),
        ("10.244.0.1/16", SERVICES, "host bits"),
        ("pods", SERVICES, "does not appear to be"),
    ],
)
def test_invalid_pod_or_service_cidrs_are_rejected(pods, services, message):
    options = ServerOptions(cluster_cidr=pods, service_cidr=services)
    with pytest.raises(ValueError, match=message):
        _ = options.cluster_cidrs, options.service_cidrs


def test_mqtt_broker_url_puts_an_ipv6_address_in_brackets():
    assert ServerOptions(advertise="fd00::2").broker_urls == ("mqtts://[fd00::2]:8883",)


def test_datastore_path_for_a_relative_data_dir_is_resolved_against_the_working_directory():
    assert ServerPaths(Path("data")).store == Path.cwd() / "data/state.db"
