"""Tests the parsing and validation of the agent's resource flags, which use the kubelet's syntax."""

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.config.eviction_settings import EvictionSettings
from edgekube.config.membership import Membership, save
from edgekube.config.node_options import NodeOptions
from edgekube.config.paths import AgentPaths
from edgekube.config.settings.agent import options_of
from edgekube.config.settings.table import InvalidSettings
from tests.support.joining import FACTS
from tests.support.service_options import agent_options


def options(*args):
    return agent_options(*args).node


def test_node_options_default_to_the_kubelet_defaults():
    assert options() == NodeOptions()
    assert options().eviction == EvictionSettings()


def test_kubelet_port_is_open_by_default_and_can_be_closed_or_opened_to_more_addresses():
    assert options().kubelet["port"] == 10250
    assert options("--kubelet-port", "0").kubelet["port"] == 0
    allowed = options("--kubelet-allow-cidr", "10.0.0.7/8,fd00::1", "--kubelet-allow-cidr", "192.168.1.5")
    assert allowed.kubelet["allowed_cidrs"] == ("10.0.0.0/8", "fd00::1/128", "192.168.1.5/32")


def test_node_flags_accept_the_kubelet_syntax():
    found = options(
        "--eviction-hard",
        "memory.available<50Mi,nodefs.available<5%",
        "--eviction-soft",
        "memory.available<20%",
        "--eviction-soft-grace-period",
        "memory.available=1m30s",
        "--eviction-minimum-reclaim",
        "nodefs.available=1Gi",
        "--eviction-pressure-transition-period",
        "30s",
        "--kube-reserved",
        "cpu=100m, memory=64Mi",
        "--pin-image",
        "registry.local/*",
        "--pin-image",
        "busybox",
        "--image-gc-high-threshold",
        "70",
        "--image-gc-low-threshold",
        "60",
        "--shutdown-grace-period",
        "1m",
    )
    eviction = found.eviction
    assert eviction.hard == {"memory.available": "50Mi", "nodefs.available": "5%"}
    assert (eviction.soft_grace, eviction.transition) == ({"memory.available": 90.0}, 30.0)
    assert eviction.minimum_reclaim == {"nodefs.available": "1Gi"}
    assert found.kube_reserved == {"cpu": "100m", "memory": "64Mi"}
    assert (found.image_gc.high, found.image_gc.low) == (70, 60)
    assert found.image_gc.pinned == ("registry.local/*", "busybox")
    assert found.shutdown_grace == 60.0


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--eviction-hard", "memory<1"], "unsupported eviction signal memory"),
        (["--eviction-hard", "memory.available=1"], "should be name<value"),
        (["--eviction-hard", "memory.available<1Mi,memory.available<2Mi"], "twice"),
        (["--kube-reserved", "gpu=1"], "cannot reserve 'gpu'"),
        (["--kube-reserved", "cpu=many"], "quantities must match"),
        (["--shutdown-grace-period", "soon"], "not a valid duration"),
    ],
)
def test_invalid_node_flag_value_is_rejected_with_an_explanation(args, message):
    with pytest.raises(UsageError, match=message):
        options(*args)


@pytest.mark.parametrize(
    "args",
    [
        ["--eviction-soft", "memory.available<1Gi"],
        ["--image-gc-high-threshold", "50"],
        ["--shutdown-grace-period", "5s", "--shutdown-grace-period-critical-pods", "6s"],
    ],
)
def test_inconsistent_node_flags_are_rejected(args):
    with pytest.raises(InvalidSettings):
        options(*args)


def test_invalid_host_name_stops_only_an_agent_that_has_not_joined(tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "kitchen_pi")
    with pytest.raises(InvalidSettings, match="not a valid node name"):
        options_of({"data-dir": tmp_path})
    save(AgentPaths(tmp_path).membership, Membership("pi", FACTS))
    assert options_of({"data-dir": tmp_path}).node_name == "pi"
