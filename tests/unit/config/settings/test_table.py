"""Test that a setting means the same as a key and as a flag, and that each one reaches a field."""

from dataclasses import fields

import pytest

from edgekube.config.kubelet import KubeletConfig
from edgekube.config.settings import agent, server
from edgekube.install import fixed_settings
from edgekube.lib.errors import EdgekubeError
from tests.support.service_options import agent_options


@pytest.mark.parametrize(
    ("values", "field", "expected"),
    [
        ({"kubelet-port": 0}, "port", 0),
        ({"system-pods": ["metrics-server", "kube-dns"]}, "system_pods", ("metrics-server", "kube-dns")),
        ({"ssh-ports": [22, "23,24"]}, "ssh_ports", (22, 23, 24)),
        ({"ssh-ports": "none"}, "ssh_ports", ()),
        ({"ssh-ports": []}, "ssh_ports", None),
        ({"node-label": "a=1", "node-labels": ["b=2", "b=3"]}, "labels", {"a": "1", "b": "3"}),
        ({"profile": "hardened", "seccomp-default": False}, "seccomp_default", False),
    ],
)
def test_keys_and_their_flags_result_in_the_same_options(values, field, expected):
    known = agent.TABLE.by_key()
    values = {"node-name": "a", **values}
    options = agent.options_of({key: known[key].parse(value) for key, value in values.items()})
    assert options.node.kubelet.get(field) == expected
    assert options == agent_options(*(word for key in values for word in known[key].arguments(values[key])))


@pytest.mark.parametrize("table", [server.TABLE, agent.TABLE])
def test_each_setting_changes_its_own_field(table):
    stored = [each for each in table if each.field is not None]
    assert len({tuple(each.path) for each in stored}) == len(stored)
    for setting in stored:
        assert table.apply({setting.key: ["changed"]}) != table.apply({}), setting.key
        if "kubelet" in setting.path:
            assert setting.path[-1] in {each.name for each in fields(KubeletConfig)}


def test_fixed_settings_are_declared():
    assert set(fixed_settings.KEYS) <= {*server.TABLE.by_key(), *agent.TABLE.by_key()}


def test_runtime_handlers_are_refused_with_an_external_runtime():
    parsed = {"node-name": "a", "runtime-handlers": [{"gvisor": "runsc"}]}
    assert agent.options_of(parsed).runtime_handlers == {"gvisor": "runsc"}
    with pytest.raises(EdgekubeError, match="cannot be used with --runtime"):
        agent.options_of(parsed | {"runtime": "docker://"})


def options_with(service, key, value):
    parsed = service.TABLE.by_key()[key].parse(value)
    return service.options_of({"node-name": "a", "advertise": "127.0.0.1", key: parsed})


@pytest.mark.parametrize("service", [server, agent])
def test_no_setting_accepts_any_text_or_any_number(service):
    for key, setting in service.TABLE.by_key().items():
        if setting.syntax.placeholder not in {"FILE", "DIR"}:
            for value in ("a b", -5000):
                with pytest.raises((ValueError, EdgekubeError)):
                    options_with(service, key, value)


@pytest.mark.parametrize(
    ("service", "key", "good", "bad"),
    [
        (agent, "max-pods", 1, 0),
        (agent, "pod-max-pids", -1, -2),
        (agent, "pod-max-pids", 0, 1),
        (agent, "pod-max-pids", 32, 31),
        (agent, "oom-score-adj", 1000, 1001),
        (agent, "node-ip", "fd00::1", "pi"),
        (agent, "runtime", "docker://", "containerd://"),
        (agent, "runtime", "podman:///run/podman.sock", "unix:///run/podman.sock"),
        (agent, "runtime-handlers", "gvisor=runsc,runc=/usr/sbin/runc", "gvisor"),
        (agent, "runtime-handlers", "gvisor=/bin/runsc", "gvisor=bin/runsc"),
        (agent, "server", "https://[::1]:6443", "https://pi:66443"),
        (agent, "kube-reserved", "cpu=1", "cpu=-1"),
        (agent, "system-reserved", "memory=100Mi", "memory=500Ti"),
        (agent, "eviction-hard", "memory.available<10%", "memory.available<500Ti"),
        (server, "tls-san", "*.pi.test", "https://pi.test:6443"),
        (server, "advertise", "192.0.2.1", "192.0.2.300"),
        (server, "port", 6444, 8883),
        (server, "cloud", "edge://", "egde://"),
        (server, "service-cidr", "10.96.0.0/24", "10.96.0.0/30"),
    ],
)
def test_value_that_cannot_work_is_refused(service, key, good, bad):
    options_with(service, key, good)
    with pytest.raises((ValueError, EdgekubeError)):
        options_with(service, key, bad)
