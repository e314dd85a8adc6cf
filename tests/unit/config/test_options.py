"""Address plans a server may have, and those it refuses."""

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
def test_every_order_of_families_is_a_plan(families, pods, services, dns):
    assert families in FAMILIES
    flags = family_flags(families)
    options = ServerOptions(cluster_cidr=flags[1], service_cidr=flags[3])
    assert (options.cluster_cidrs, options.service_cidrs, options.cluster_dns) == (pods, services, dns)
    assert (":" in UpOptions(families=families).node_addresses[0]) == families.startswith("IPv6")


@pytest.mark.parametrize(
    ("pods", "services", "why"),
    [
        (f"{PODS},10.1.0.0/16", SERVICES, "at most one CIDR of each family"),
        (f"{PODS6},{PODS}", f"{SERVICES},{SERVICES6}", "the first must be of the same family"),
        ("fd00:10::/44", SERVICES6, "a multiple of 8"),
        (PODS6, "fd00::/64", "at least 108 bits"),
        ("10.244.0.1/16", SERVICES, "host bits"),
        ("pods", SERVICES, "does not appear to be"),
    ],
)
def test_others_are_refused(pods, services, why):
    options = ServerOptions(cluster_cidr=pods, service_cidr=services)
    with pytest.raises(ValueError, match=why):
        _ = options.cluster_cidrs, options.service_cidrs


def test_an_ipv6_address_has_brackets_in_urls():
    assert ServerOptions(advertise="fd00::2").broker_urls == ("mqtts://[fd00::2]:8883",)


def test_the_store_of_a_relative_data_dir_is_below_the_working_directory():
    assert ServerPaths(Path("data")).store == Path.cwd() / "data/state.db"
