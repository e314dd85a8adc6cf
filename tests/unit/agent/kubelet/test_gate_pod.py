"""Tests the pod with which a changed node proves that it can start pods."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from edgekube.agent.app import assembly
from edgekube.agent.kubelet.gate_pod import GatePod
from edgekube.config.eviction_settings import EvictionSettings
from edgekube.host.network.base import NetworkError
from edgekube.lib import health_checks

pytestmark = pytest.mark.looptime


async def run_gate(harness):
    """Run the agent's check, and return its problem or None."""
    agent = MagicMock(kubelet=harness.kubelet)
    agent.member.facts = MagicMock(cluster_dns="127.0.0.1", cluster_domain="cluster.local")
    with patch.object(assembly, "joined_brokers"):
        check, _ssh_check = (each for each in assembly.health_checks(agent) if each.is_gate_only)
    return await health_checks._run(check)


def remains(harness):
    images = [each for each in harness.machine.images.values() if "edgekube-gate" in repr(each)]
    return [*harness.containers(name="gate"), *harness.folder.rglob("*gate*"), *images]


async def test_pod_takes_no_place_on_a_full_node_and_is_not_reported(harness, pod_factory):
    harness.settings = {"max_pods": 1}
    harness.start()
    gate = asyncio.create_task(run_gate(harness))
    await harness.until(lambda: harness.kubelet.workers)
    harness.put(pod_factory())
    assert await gate is None
    assert await run_gate(harness) is None
    assert not remains(harness)
    await asyncio.sleep(60)
    assert harness.reporter.last().phase == "Running"
    assert list(harness.reporter.statuses) == ["uid-web"]
    assert "edgekube-gate" not in repr(harness.reporter)


async def test_pod_runs_offline_with_a_taint_and_disk_pressure(harness):
    eviction = EvictionSettings(hard={"nodefs.available": "90%"})
    harness.settings = {"eviction": eviction, "taints": (("a", "b", "NoExecute"),)}
    harness.reporter.offline = True
    harness.start()
    await harness.until(lambda: "NodeHasDiskPressure" in harness.reporter.reasons())
    assert await run_gate(harness) is None


async def test_gate_fails_while_the_pod_network_is_broken(harness):
    harness.start()
    with patch.object(harness.network, "attach", side_effect=NetworkError("no veth")):
        assert "no veth" in (await run_gate(harness)).message
    assert not remains(harness)
    assert await run_gate(harness) is None


async def test_gate_fails_while_a_pod_cannot_start_a_child_process(harness):
    async def fail_to_fork(_process, _words, _channel):
        return 125  # This is the exit code of timeout(1) if fork fails.

    # A program that starts no child, such as `true`, still works.
    harness.machine.programs["timeout"] = fail_to_fork
    harness.start()
    problem = await run_gate(harness)
    assert problem
    assert "exited with the code 125" in problem.message
    del harness.machine.programs["timeout"]
    assert await run_gate(harness) is None


async def test_gate_names_an_error_that_no_step_handles(harness):
    harness.start()
    with patch("edgekube.agent.kubelet.pod.worker.MAX_CONSECUTIVE_PLANS", 1):
        assert "did not converge" in (await run_gate(harness)).message


async def test_gate_fails_while_the_log_folder_is_broken(harness):
    logs = harness.folder / "file"
    logs.touch()
    harness.settings = {"pod_logs_dir": logs}
    harness.start()
    assert "Not a directory" in (await run_gate(harness)).message
    logs.unlink()
    assert await run_gate(harness) is None


async def test_waiting_for_the_pod_network_is_not_a_fault_of_the_runtime(harness):
    harness.network_delay_seconds = 15
    harness.start()
    assert (await run_gate(harness)).reason == "PodNetworkPending"
    assert await run_gate(harness) is None


async def test_remains_are_removed_after_a_power_cut(harness, monkeypatch):
    monkeypatch.setattr(GatePod, "_remove", AsyncMock())
    harness.start()
    await run_gate(harness)
    await harness.stop()
    harness.machine.power_off()
    assert remains(harness)
    harness.start()
    await harness.until(lambda: not remains(harness), 400)
