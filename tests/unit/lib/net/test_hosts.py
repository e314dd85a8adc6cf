"""Tests the detection of loopback host names and addresses."""

import pytest

from edgekube.lib.net.hosts import is_loopback


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "127.0.0.53", "::1"])
def test_loopback_hosts_are_recognized(host):
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["", "192.0.2.1", "127.example.com", "localhost.example.com"])
def test_hosts_that_only_resemble_loopback_are_not_loopback(host):
    assert not is_loopback(host)
