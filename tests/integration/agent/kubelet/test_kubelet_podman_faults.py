"""Test pods whose container is starting at the moment when the real Podman service is killed."""

import pytest

from tests.support.kubelet.podman_harness import podman_harness
from tests.support.runtime.machine import IMAGE
from tests.support.runtime.podman_faults import machine, plan_fault, service

__all__ = ["machine", "service"]

pytestmark = pytest.mark.root

JOB = {
    "hostNetwork": True,
    "restartPolicy": "Never",
    "containers": [
        {
            "name": "main",
            "image": IMAGE,
            "command": ["sh", "-c", "echo run >> /e/runs; while ! cat /e/go; do sleep 0.1; done; exit 0"],
            "volumeMounts": [{"name": "e", "mountPath": "/e"}],
        }
    ],
}


async def test_job_runs_once_when_podman_is_killed_during_container_start(machine, pod_factory, tmp_path):
    pod = pod_factory({**JOB, "volumes": [{"name": "e", "hostPath": {"path": str(tmp_path)}}]})
    async with podman_harness(machine, tmp_path) as node:
        fault_marker = plan_fault(machine, "after start")
        node.start()
        node.put(pod)
        await node.until(fault_marker.exists)
        machine.wait()
        machine.start()
        await node.until(lambda: node.reporter.statuses and node.reporter.last().phase == "Running")
        assert (tmp_path / "runs").read_text() == "run\n"
        (tmp_path / "go").touch()
        await node.until(lambda: node.reporter.last().phase == "Succeeded")
        assert node.reporter.last().container_statuses[0].restart_count == 0
        assert (tmp_path / "runs").read_text() == "run\n"
