"""Tests the refusal of settings on a node with 4 CPUs, 16 GiB of 32 GiB free, and two running pods."""

from dataclasses import replace

import pytest

from edgekube.cli.machine import host_change, install
from edgekube.install import service_settings
from edgekube.install.local import harmful_settings
from edgekube.install.settings import Settings
from edgekube.install.steps import ProvisionError
from edgekube.lib.errors import EdgekubeError
from edgekube.testing.board import FakeBoard
from tests.support.kubelet.kubelet_harness import FACTS, USAGE


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a function that builds the node's settings."""
    (tmp_path / "agent/manifests").mkdir(parents=True)
    (tmp_path / "agent/manifests/pod.yaml").touch()
    board = FakeBoard(FACTS, replace(USAGE, processes=100, processes_limit=1000))
    monkeypatch.setattr(harmful_settings, "LinuxBoard", lambda **_: board)
    monkeypatch.setattr(harmful_settings, "_pids_of_running_pods", lambda _root: [2, 50])
    common = {"data-dir": str(tmp_path), "eviction-soft-grace-period": "nodefs.inodesFree=1m"}
    return lambda values: Settings("agent", common | values)


@pytest.mark.parametrize(
    ("key", "harmful", "harmless"),
    [
        ("eviction-hard", "nodefs.available<500Gi", "nodefs.available<500Mi"),
        ("eviction-hard", "imagefs.available<51%", "imagefs.available<49%"),
        ("eviction-soft", "nodefs.inodesFree<901", "nodefs.inodesFree<900"),
        ("eviction-minimum-reclaim", "nodefs.available=500Gi", "nodefs.available=500Mi"),
        ("kube-reserved", "cpu=100", "cpu=100m"),
        ("system-reserved", "ephemeral-storage=500Gi", "ephemeral-storage=500Mi"),
        ("system-reserved", "pid=950", "pid=100"),
        ("max-pods", 4, 5),
        ("pod-max-pids", 50, 51),
        ("pod-max-pids", 40, -1),
        ("runtime", "docker://", ""),
        ("resolv-conf", "/missing", "/dev/null"),
        ("private-registry", "/etc/os-release", "/dev/null"),
        ("pod-manifest-path", "/missing", "/usr"),
    ],
)
def test_harmful_value_is_refused_only_if_it_is_new(node, key, harmful, harmless):
    with pytest.raises(ProvisionError, match=key):
        harmful_settings.check(node({}), node({key: harmful}))
    harmful_settings.check(node({}), node({key: harmless}))
    harmful_settings.check(node({key: harmful}), node({key: harmful, "verbose": True}))


def test_uselessly_small_pid_limit_is_refused_with_its_key_and_the_remedy(node):
    with pytest.raises(EdgekubeError, match=r"pod-max-pids.* at least 32, or -1 for no limit"):
        service_settings.agent_options(node({"pod-max-pids": 2}))
    assert service_settings.agent_options(node({"pod-max-pids": 32})).node.kubelet["pod_max_pids"] == 32


def test_exceeded_limits_can_be_relaxed(node):
    harmful_settings.check(
        node({"eviction-hard": "nodefs.available<90%", "max-pods": 1, "pod-max-pids": 40}),
        node({"eviction-hard": "nodefs.available<80%", "max-pods": 2, "pod-max-pids": 41}),
    )


def test_local_changes_and_those_of_the_cluster_are_both_checked(node, monkeypatch, tmp_path):
    monkeypatch.setattr(install.systemd, "is_booted", lambda: True)
    monkeypatch.setattr(install.installation, "is_installed", lambda: True)
    monkeypatch.setattr(install.settings, "in_effect", lambda: node({}))
    monkeypatch.setattr(install.settings, "load", lambda: node({}))
    with pytest.raises(ProvisionError, match="at least 5"):
        install._check_machine(node({"max-pods": 1}))
    with pytest.raises(ProvisionError, match="at least 5"):
        host_change._settings_arguments({"max-pods": 1}, tmp_path, seconds=1)
