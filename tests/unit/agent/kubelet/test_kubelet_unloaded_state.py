"""Test that a starting agent makes no decision from state that it has not loaded yet."""

import asyncio
import os
import shlex
import shutil

import pytest

from edgekube.agent.kubelet.probes import check
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import ContainerPhase
from tests.support.file_damage import empty, flip_bit, truncate
from tests.support.kubelet.kubelet_harness import make_pod

pytestmark = pytest.mark.looptime

HTTP = {"httpGet": {"port": 8080}}
STATIC_POD = """
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec: {containers: [{name: main, image: fake/sleep}]}
"""


@pytest.fixture
def requested_addresses(monkeypatch):
    """Return the list of addresses to which probes and hooks have sent HTTP requests."""
    addresses = []

    async def respond(_action, target):
        addresses.append(target.address)
        return check.ProbeResult(success=True)

    monkeypatch.setattr(check, "_http", respond)
    return addresses


async def run_and_stop_agent(harness, pod):
    """Start a pod, stop the agent, and return the pod's IP address."""
    harness.start()
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    await harness.stop()
    return harness.reporter.last().pod_ip


@pytest.mark.parametrize("host_network", [False, True])
async def test_first_probe_after_a_restart_goes_to_the_pod(harness, requested_addresses, host_network):
    container = {"name": "main", "livenessProbe": HTTP}
    pod = make_pod({"containers": [container], "hostNetwork": host_network})
    address = await run_and_stop_agent(harness, pod)
    assert (address == "127.0.0.1") == host_network
    requested_addresses.clear()
    harness.network_delay_seconds = 3
    harness.start()
    await harness.until(lambda: requested_addresses)
    assert set(requested_addresses) == {address}


async def test_hook_of_a_pod_that_was_deleted_during_a_restart_goes_to_the_pod(harness, requested_addresses):
    pod = make_pod({"containers": [{"name": "main", "lifecycle": {"preStop": HTTP}}]})
    address = await run_and_stop_agent(harness, pod)
    harness.delete(pod)
    harness.network_delay_seconds = 3
    harness.start()
    await harness.until(lambda: harness.reporter.gone)
    assert requested_addresses == [address]


async def test_pod_that_finished_during_a_restart_releases_its_address(harness):
    await run_and_stop_agent(harness, make_pod({"restartPolicy": "Never"}))
    harness.machine.end(harness.containers()[0].id, 0)
    assert await harness.network.list()
    harness.network_delay_seconds = 3
    harness.start()
    await asyncio.sleep(10)
    assert not await harness.network.list()


async def test_pods_of_an_incomplete_desired_state_wait_until_it_is_complete(harness):
    harness.cache.pods.synced.clear()
    harness.put(make_pod())
    harness.start()
    await asyncio.sleep(30)
    assert harness.containers() == []
    harness.cache.pods.synced.set()
    await harness.until(harness.containers)


@pytest.mark.parametrize("damage", [empty, truncate, flip_bit])
async def test_damaged_manifest_neither_removes_its_pod_nor_delays_other_static_pods(harness, damage):
    folder = harness.config().manifests_dir
    folder.mkdir()
    old = folder / "old.yaml"
    old.write_text(STATIC_POD.replace("NAME", "old"))
    harness.start()
    await harness.until(harness.containers)
    await harness.stop()
    (folder / "new.yaml").write_text(STATIC_POD.replace("NAME", "new"))
    written = old.stat()
    damage(old)
    os.utime(old, ns=(written.st_atime_ns, written.st_mtime_ns))
    harness.start()
    await harness.until(lambda: len(harness.containers()) == 2)
    await asyncio.sleep(30)
    assert [info.phase for info in harness.containers()] == [ContainerPhase.RUNNING] * 2
    (problem,) = harness.hooks.problems.current
    _sudo, _mv, source, target = shlex.split(problem.command)
    shutil.move(source, target)
    await harness.until(lambda: len(harness.containers()) == 1)
    assert harness.hooks.problems.current == ()


@pytest.mark.parametrize(
    "spec",
    [
        {"volumes": [{"name": "login", "secret": {"secretName": "login", "optional": True}}]},
        {"containers": [{"name": "main", "envFrom": [{"secretRef": {"name": "login", "optional": True}}]}]},
    ],
    ids=["volume", "environment"],
)
async def test_optional_secret_that_may_be_lost_delays_only_the_pod_that_uses_it(harness, spec):
    harness.cache.secrets.synced.clear()
    harness.put(make_pod(spec))
    harness.put(make_pod(name="other", uid="uid-other"))
    harness.start()
    await asyncio.sleep(30)
    assert [harness.reporter.last(uid).phase for uid in ("uid-web", "uid-other")] == ["Pending", "Running"]
    harness.cache.secrets.synced.set()
    await harness.until(lambda: harness.reporter.last().phase == "Running", 120)


@pytest.mark.parametrize(("leased", "expected"), [("", "192.168.1.7"), ("192.168.1.9", "192.168.1.9")])
async def test_pod_that_starts_before_dhcp_gets_the_last_reported_host_ip(harness, leased, expected):
    status = core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address="192.168.1.7"),))
    harness.cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi"), status=status))
    variable = {"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}
    harness.start()
    if leased:
        harness.kubelet.set_node_ip(leased, "")
    harness.put(make_pod({"containers": [{"name": "main", "env": [variable]}]}))
    await harness.until(harness.containers)
    (container,) = harness.machine.containers.values()
    assert container.spec.env["HOST_IP"] == expected
