"""Test that the flags of `edgekube server` reach the components that use them."""

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.config.paths import ServerPaths
from edgekube.config.settings.server import options_of
from edgekube.config.settings.table import InvalidSettings
from edgekube.server.app.config import api_config
from edgekube.server.security import credentials
from tests.support.service_options import server_options


def test_port_flags_reach_the_kubeconfig_and_the_api_server(tmp_path):
    options = server_options("--port=7443", "--bind=127.0.0.5", "--service-node-port-range=20-9000")
    paths = ServerPaths(tmp_path)
    config = api_config(options, credentials.prepare(options, paths), paths)
    assert "https://127.0.0.5:7443" in paths.kubeconfig.read_text()
    assert config.node_ports == (20, 9000)
    assert {22, 7443, 8883} <= config.reserved_ports


def test_trusted_proxies_are_converted_to_cidrs():
    options = server_options("--ingress-trusted-proxies=192.168.1.5, fd00::1/64")
    assert options.ingress_trusted_proxies == "192.168.1.5/32,fd00::/64"


@pytest.mark.parametrize(
    "flag",
    ["--service-node-port-range=9-8", "--service-node-port-range=80", "--ingress-trusted-proxies=a.lan"],
)
def test_invalid_value_is_rejected_with_an_example(flag):
    with pytest.raises(UsageError, match="such as"):
        server_options(flag)


@pytest.mark.parametrize(("flags", "size"), [([], 104857600), (["--audit-log-maxsize=20"], 20971520)])
def test_audit_log_size_without_a_unit_means_mebibytes(flags, size):
    assert server_options(*flags).audit_log_maxsize == size


def test_negative_switches_turn_their_features_off():
    assert (server_options().anonymous_auth, server_options().discovery) == (True, True)
    assert not server_options("--no-anonymous-auth").anonymous_auth
    assert not server_options("--no-discovery").discovery


@pytest.mark.parametrize(
    ("address", "reason"),
    [("224.0.0.9", "a multicast"), ("127.0.0.9", "a loopback"), ("10.96.0.9", "in the cluster's CIDR")],
)
def test_virtual_ip_that_works_in_no_lan_is_rejected(address, reason):
    assert options_of({"advertise": "192.0.2.2", "virtual-ip": "192.0.2.9"}).virtual_ip == "192.0.2.9"
    with pytest.raises(InvalidSettings, match=f"--virtual-ip is {reason}"):
        options_of({"advertise": "192.0.2.2", "virtual-ip": address})
