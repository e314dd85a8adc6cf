"""Pods whose program is just being started when podman's service is killed."""

import pytest

from tests.support.node.podman_rig import podman_rig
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


async def test_a_jobs_work_is_done_once_when_podman_is_killed_at_its_start(machine, pod_of, tmp_path):
    pod = pod_of({**JOB, "volumes": [{"name": "e", "hostPath": {"path": str(tmp_path)}}]})
    async with podman_rig(machine, tmp_path) as node:
        struck = plan_fault(machine, "after start")
        node.start()
        node.put(pod)
        await node.until(struck.exists)
        machine.wait()
        machine.start()
        await node.until(lambda: node.notes.statuses and node.notes.last().phase == "Running")
        assert (tmp_path / "runs").read_text() == "run\n"
        (tmp_path / "go").touch()
        await node.until(lambda: node.notes.last().phase == "Succeeded")
        assert node.notes.last().container_statuses[0].restart_count == 0
        assert (tmp_path / "runs").read_text() == "run\n"
