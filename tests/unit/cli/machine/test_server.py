"""Test that the flags of `edgekube server` reach the components that use them."""

import argparse

import pytest

from edgekube.cli.machine import server
from edgekube.config.paths import ServerPaths
from edgekube.server.app.config import api_config
from edgekube.server.security import credentials


def options_of(*flags):
    parser = argparse.ArgumentParser(exit_on_error=False)
    server.add(parser)
    return server.options_of(parser.parse_args(["--advertise=127.0.0.1", *flags]))


def test_port_flags_reach_the_kubeconfig_and_the_api_server(tmp_path):
    options = options_of("--port=7443", "--bind=127.0.0.5", "--service-node-port-range=20-9000")
    paths = ServerPaths(tmp_path)
    config = api_config(options, credentials.prepare(options, paths), paths)
    assert "https://127.0.0.5:7443" in paths.kubeconfig.read_text()
    assert config.node_ports == (20, 9000)
    assert {22, 7443, 8883} <= config.reserved_ports


def test_trusted_proxies_are_converted_to_cidrs():
    options = options_of("--ingress-trusted-proxies=192.168.1.5, fd00::1/64")
    assert options.ingress_trusted_proxies == "192.168.1.5/32,fd00::/64"


@pytest.mark.parametrize(
    "flag",
    ["--service-node-port-range=9-8", "--service-node-port-range=80", "--ingress-trusted-proxies=a.lan"],
)
def test_invalid_value_is_rejected_with_an_example(flag):
    with pytest.raises(argparse.ArgumentError, match="such as"):
        options_of(flag)
