"""Tests that podman's service stays stopped on an idle node, and that the node works without it."""

import asyncio
import json
import signal
import socket
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from podman.api.uds import UDSSocket

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
from edgekube.lib.aio import race
from tests.support.e2e.failing_pods import failing_pods, make_fail
from tests.support.e2e.harness import IMAGE, running_cluster
from tests.support.runtime.machine import PodmanMachine
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(400)

AGENT = "edgekube.cli.main agent"
PODMAN = "system service"
QUIET_SECONDS = 65
"""A time that is longer than the periods of the relist, the garbage collection and the storage limits."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return tmp_path_factory.mktemp("idle") / "shared"


@pytest.fixture(scope="module")
def cluster(shared):
    with running_cluster(shared.parent, name="ek-idle", offline=True) as running:
        eventually(lambda: "default" in running.kubectl("get", "sa"), "the ServiceAccount exists")
        for manifest in failing_pods(shared):
            running.kubectl("apply", "-f", "-", stdin=json.dumps(manifest))
        running.kubectl("wait", "--for=condition=Ready", "pods", "--all")
        yield running


def wait_until_podman_exits(cluster):
    eventually(lambda: not cluster.pid_of(PODMAN), "podman's service exits")


def last_start_of_podman(cluster):
    """Return the time at which the agent last truncated podman's log."""
    return Path(f"/proc/{cluster.pid_of(AGENT)}/root/run/edgekube-node/podman.log").stat().st_mtime


def container_status(cluster, pod):
    return cluster.json("get", "pod", pod)["status"]["containerStatuses"][0]


def test_probes_logs_and_metrics_do_not_start_podman_service(cluster):
    def is_quiet():
        cluster.kubectl("logs", "probe")
        for page in ("stats/summary", "metrics", "metrics/cadvisor", "metrics/resource"):
            cluster.kubectl("get", "--raw", f"/api/v1/nodes/edge1/proxy/{page}")
        return not cluster.pid_of(PODMAN) and time.time() - last_start_of_podman(cluster) > QUIET_SECONDS

    eventually(is_quiet, "podman's service stays stopped", 200, interval=2)
    assert cluster.api.node_ready("edge1")
    before = last_start_of_podman(cluster)
    assert cluster.kubectl("exec", "probe", "--", "echo", "hello") == "hello\n"
    assert last_start_of_podman(cluster) > before


def test_restarted_agent_adopts_containers_and_lets_podman_service_exit(cluster):
    wait_until_podman_exits(cluster)
    before = container_status(cluster, "exit")
    cluster.kill(AGENT, signal.SIGKILL)
    command = ("exec", "exit", "--", "echo", "hello")
    eventually(lambda: cluster.kubectl(*command, check=False) == "hello\n", "kubectl exec works", 90)
    wait_until_podman_exits(cluster)
    assert container_status(cluster, "exit") == before


@pytest.mark.parametrize(
    ("pod", "code", "reason"), [("exit", 3, "Error"), ("oom", 137, "OOMKilled"), ("probe", 4, "Error")]
)
def test_failure_is_reported_while_podman_service_is_stopped(cluster, shared, pod, code, reason):
    wait_until_podman_exits(cluster)
    make_fail(shared, pod)
    state = eventually(lambda: container_status(cluster, pod)["state"].get("terminated"), "the pod fails")
    assert (state["exitCode"], state["reason"]) == (code, reason)


def test_attached_client_keeps_podman_service_running_until_it_leaves(cluster):
    script = "sleep 12; echo still attached"
    output = cluster.kubectl(
        "run", "late", f"--image={IMAGE}", "-i", "--restart=Never", "--", "sh", "-c", script
    )
    assert "still attached" in output
    wait_until_podman_exits(cluster)


async def test_requests_succeed_when_they_arrive_as_podman_service_exits():
    machine = PodmanMachine()
    service = PodmanService(
        ServicePaths(machine.root / "data", machine.root / "run"), enter=machine.enter, idle_seconds=1
    )
    runtime = open_runtime(service.url)
    mounts = Path(f"/proc/{machine.pid1}/mountinfo")
    services = set()

    async def send_requests():
        await service.ready()
        mount_count = mounts.read_text().count("\n")
        pause = 0.995
        for _ in range(30):
            previous = service.pid
            await asyncio.sleep(pause)
            await runtime.containers.remove("missing")
            # The pause converges on the moment at which the service closes its socket.
            pause += 0.001 if service.pid == previous else -0.001
            services.add(service.pid)
        assert mounts.read_text().count("\n") <= mount_count

    try:
        await race(service.run(), send_requests())
    finally:
        await runtime.close()
        machine.close()
    assert 1 < len(services) < 30


@pytest.mark.parametrize("idle_seconds", [0, 2], ids=["control", "postponed"])
async def test_long_request_is_not_aborted_if_it_connects_just_before_the_idle_timeout(
    monkeypatch, idle_seconds
):
    machine = PodmanMachine()
    service = PodmanService(machine.paths, enter=machine.enter, idle_seconds=2)
    podman = PodmanClientPool(machine.paths.socket, idle_seconds=idle_seconds)

    def connect_and_stall(self):
        socket.socket.connect(self, str(machine.paths.socket))
        time.sleep(1.2)

    async def send_request():
        await service.ready()
        await asyncio.sleep(1.4)
        monkeypatch.setattr(UDSSocket, "connect", connect_and_stall)
        request = ApiRequest("GET", "/events", {"until": "4s"})
        with nullcontext() if idle_seconds else pytest.raises(RuntimeUnavailable):
            await podman.send(request)

    try:
        await race(service.run(), send_request())
    finally:
        podman.close()
        machine.close()
