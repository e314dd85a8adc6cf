"""Tests which observations count against a change to a machine."""

import pytest

from edgekube.install.local.gate_evidence import find_wrong_address, is_conclusive
from edgekube.install.settings import Settings

NODE = Settings("agent", {"server": "https://127.0.0.1:1"})
ETCD_SERVER = Settings("both", {"cluster-init": True})


@pytest.mark.parametrize(
    ("reasons", "installed", "expected"),
    [
        ({"Exited"}, NODE, True),
        ({"SshFailing"}, NODE, True),
        ({"RuntimeFailing", "NotConnected"}, NODE, True),
        ({"NotConnected", "TunnelFailing"}, NODE, False),
        ({"NotStarted", "ServiceStopped"}, NODE, False),
        ({"PodNetworkPending", "DnsFailing"}, NODE, False),
        ({"RuntimeHandlerLost"}, NODE, True),
        ({"PodNetworkPending", "PodNetworkSetupFailed"}, NODE, True),
        (set(), NODE, False),
        ({"NotStarted"}, Settings("both"), True),
        ({"NotStarted"}, ETCD_SERVER, False),
        ({"RuntimeFailing"}, ETCD_SERVER, True),
    ],
)
def test_only_a_fault_of_the_machine_itself_is_conclusive(reasons, installed, expected):
    assert is_conclusive(reasons, installed, has_address=True) is expected


def test_missing_address_explains_only_the_failure_of_a_server():
    assert not is_conclusive({"NotStarted"}, Settings("both"), has_address=False)
    assert is_conclusive({"NotStarted"}, NODE, has_address=False)


@pytest.mark.parametrize(
    ("key", "wrong", "right"),
    [
        ("node-ip", "203.0.113.9", "127.0.0.1"),
        ("node-interface", "missing0", "lo"),
        ("server", "https://127.0.0.1:2", "auto"),
    ],
)
def test_address_must_work_only_if_it_was_changed(key, wrong, right):
    changed = Settings("agent", {key: wrong})
    assert find_wrong_address(NODE, changed, is_offline=False).startswith(f"{key}: ")
    assert find_wrong_address(changed, changed, is_offline=False) == ""
    assert find_wrong_address(NODE, Settings("agent", {key: right}), is_offline=False) == ""
