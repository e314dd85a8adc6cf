"""Tests disk pressure, static pods and node shutdown with real podman and a small, real disk."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator

import pytest

from edgekube.api import quantity
from edgekube.api.kinds import core_v1 as core
from edgekube.install.local.up import NotFoundError
from tests.support.e2e.harness import IMAGE, Cluster, running_cluster
from tests.support.e2e.manifests import IDLE_COMMAND
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.timeout(240)]

DISK_SIZE_MIB = 384
"""The size of the node's disk in MiB."""
SETTINGS = {
    "eviction-hard": "nodefs.available<40%",
    "eviction-minimum-reclaim": "nodefs.available=5%",
    # The condition must last until a busy machine has run several kubectl commands.
    "eviction-pressure-transition-period": "25s",
    "kube-reserved": "cpu=100m",
    "shutdown-grace-period": "20s",
    "shutdown-grace-period-critical-pods": "5s",
}
RUN_DIR = "/run/edgekube-node"


@pytest.fixture(scope="module")
def board(tmp_path_factory) -> Iterator[Cluster]:
    """Run a dedicated cluster whose agent has a small disk."""
    folder = tmp_path_factory.mktemp("pressure")
    disk = folder / "data" / "agent"
    disk.mkdir(parents=True)
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE_MIB}m", "ekt-pressure", str(disk)], check=True
    )
    try:
        with running_cluster(folder, name="ek-full", settings=SETTINGS) as cluster:
            yield cluster
    finally:
        subprocess.run(["umount", "-l", str(disk)], check=True)


def pod(name, command, spec=None, **container):
    main = {"image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": command, **container}
    spec = {"terminationGracePeriodSeconds": 2, **(spec or {})}
    return pod_manifest(name, spec, container=main, labels={"app": name})


def put(board, tree):
    board.create(json.dumps(tree))


def phase(board, name):
    try:
        return board.get(core.PODS, name)["status"].get("phase", "")
    except NotFoundError:
        return "NotFound"


def conditions(board):
    return {c["type"]: c for c in board.get(core.NODES, "edge1")["status"]["conditions"]}


def taints(board):
    return {t["key"] for t in board.get(core.NODES, "edge1")["spec"].get("taints", ())}


def reasons(board):
    return {event["reason"] for event in board.items(core.EVENTS, namespace="")}


def container_id(board, name):
    """Return the ID of the pod's container, which changes only if the container is replaced."""
    return board.get(core.PODS, name)["status"]["containerStatuses"][0]["containerID"]


def fill(path):
    """Fill the disk completely, but do not use space that an eviction frees in the meantime."""
    most = shutil.disk_usage(path.parent).free + (1 << 20)
    with path.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while file.tell() < most:
            file.write(bytes(1 << 14))


def test_disk_pressure_evicts_pod_that_filled_the_disk_and_node_recovers(board):
    put(board, pod("quiet", IDLE_COMMAND))
    board.wait_for_pod("quiet")
    before = container_id(board, "quiet")
    disk = board.options.data_dir / "agent"
    running = agent(board)
    # Stay just short of the threshold. Otherwise, the pod could be evicted while it is still writing.
    left = DISK_SIZE_MIB * 43 // 100
    much = (shutil.disk_usage(disk).free >> 20) - left
    script = f"dd if=/dev/zero of=/data/much bs=1M count={much}; sleep 3600"
    put(
        board,
        pod(
            "greedy",
            ["sh", "-c", script],
            {"volumes": [{"name": "data", "emptyDir": {}}]},
            volumeMounts=[{"name": "data", "mountPath": "/data"}],
        ),
    )
    eventually(lambda: shutil.disk_usage(disk).free >> 20 <= left + 1, "the pod has written all its data")
    fill(disk / "ballast")
    eventually(lambda: "node.kubernetes.io/disk-pressure" in taints(board), "the node is tainted")
    assert conditions(board)["DiskPressure"]["reason"] == "KubeletHasDiskPressure"
    put(board, pod("late", IDLE_COMMAND, {"nodeName": "edge1"}))
    eventually(lambda: phase(board, "late") == "Failed", "the late pod is rejected")
    assert board.get(core.PODS, "late")["status"]["message"] == (
        "Pod was rejected: The node had condition: [DiskPressure]. "
    )
    eventually(lambda: phase(board, "greedy") == "Failed", "the greedy pod is evicted")
    status = board.get(core.PODS, "greedy")["status"]
    assert status["reason"] == "Evicted"
    assert status["message"].startswith(
        "The node was low on resource: ephemeral-storage. Threshold quantity: "
    )
    assert any(c["type"] == "DisruptionTarget" and c["status"] == "True" for c in status["conditions"])
    eventually(lambda: {"Evicted", "EvictionThresholdMet"} <= reasons(board), "there are eviction events")
    eventually(
        lambda: conditions(board)["DiskPressure"]["status"] == "False", "the DiskPressure condition is false"
    )
    eventually(
        lambda: "node.kubernetes.io/disk-pressure" not in taints(board), "the disk-pressure taint is removed"
    )
    assert (container_id(board, "quiet"), phase(board, "quiet")) == (before, "Running")
    assert agent(board) == running
    (disk / "ballast").unlink()


def test_reserved_cpu_is_subtracted_from_the_allocatable_cpu_of_a_node(board):
    status = board.get(core.NODES, "edge1")["status"]
    cores = int(status["capacity"]["cpu"])
    assert status["allocatable"]["cpu"] == f"{cores * 1000 - 100}m"
    # The memory of the agent, the server and the operating system is still reserved by default.
    capacity, allocatable = (quantity.value(status[part]["memory"]) for part in ("capacity", "allocatable"))
    assert capacity - allocatable == (112 + 112 + 96) << 20
    put(board, {**pod("huge", IDLE_COMMAND, resources={"requests": {"cpu": str(cores)}})})
    eventually(
        lambda: (
            "Insufficient cpu" in board.kubectl("get", "events", "--field-selector=involvedObject.name=huge")
        ),
        "the scheduler reports insufficient CPU",
    )
    board.kubectl("delete", "pod", "huge")


def test_static_pod_runs_and_its_deleted_mirror_pod_is_recreated(board):
    folder = board.options.data_dir / "agent" / "manifests"
    folder.mkdir(exist_ok=True)
    (folder / "bad.yaml").write_text("kind: [")
    (folder / "web.yaml").write_text(
        json.dumps(pod("static", ["sh", "-c", "echo from a file; exec sleep 3600"]))
    )
    name = "static-edge1"
    eventually(lambda: phase(board, name) == "Running", "the mirror pod is Running")
    found = board.get(core.PODS, name)
    assert found["metadata"]["annotations"]["kubernetes.io/config.source"] == "file"
    assert found["metadata"]["ownerReferences"][0]["kind"] == "Node"
    eventually(lambda: "from a file" in board.kubectl("logs", name), "the log contains the pod's output")
    assert "root" in board.kubectl("exec", name, "--", "id")
    before = container_id(board, name)
    board.kubectl("delete", "pod", name, "--wait=false")
    eventually(
        lambda: any(
            each["metadata"]["uid"] != found["metadata"]["uid"] and each["status"].get("phase") == "Running"
            for each in board.items(core.PODS)
            if each["metadata"]["name"] == name
        ),
        "the mirror pod is recreated",
    )
    assert container_id(board, name) == before
    eventually(
        lambda: "StaticPodInvalid" in str(board.items(core.NODES, namespace="")),
        "a condition reports the invalid manifest",
    )
    (folder / "web.yaml").unlink()
    (folder / "bad.yaml").unlink()
    eventually(lambda: "NotFound" in phase(board, name), "the mirror pod is deleted")


def test_pods_keep_running_when_podman_service_is_killed(board):
    put(board, pod("steady", IDLE_COMMAND))
    board.wait_for_pod("steady")
    before = container_id(board, "steady")
    board.kubectl("exec", "steady", "--", "true")  # This starts the service if it has already exited.
    old = board.kill("system service")
    put(board, pod("fresh", IDLE_COMMAND))
    eventually(lambda: phase(board, "fresh") == "Running", "a new pod runs")
    board.kubectl("exec", "steady", "--", "true")
    assert board.pid_of("system service") not in (0, old)
    assert (container_id(board, "steady"), phase(board, "steady")) == (before, "Running")
    eventually(lambda: conditions(board)["Ready"]["status"] == "True", "the node is ready")
    board.kubectl("delete", "pod", "steady", "fresh", "--wait=false")


def agent(board):
    return board.pid_of("edgekube.cli.main agent")


def test_pods_survive_agent_restart_but_are_terminated_on_node_shutdown(board):
    put(board, pod("calm", IDLE_COMMAND))
    board.wait_for_pod("calm")
    before = container_id(board, "calm")
    old = board.kill("edgekube.cli.main agent", signal.SIGTERM)
    eventually(lambda: agent(board) not in (0, old), "the agent is restarted")
    # The Ready condition may still come from the old agent, while the new one has not yet installed its
    # signal handler.
    put(board, pod("next", IDLE_COMMAND))
    eventually(lambda: phase(board, "next") == "Running", "the new agent starts a pod")
    assert (container_id(board, "calm"), phase(board, "calm")) == (before, "Running")
    # An init system other than systemd does this when the machine shuts down.
    board.inside("touch", f"{RUN_DIR}/shutdown")
    old = board.kill("edgekube.cli.main agent", signal.SIGTERM)
    eventually(lambda: phase(board, "calm") == "Failed", "the pod is terminated")
    status = board.get(core.PODS, "calm")["status"]
    assert status["reason"] == "Terminated"
    assert status["message"] == "Pod was terminated in response to imminent node shutdown."
    eventually(lambda: agent(board) not in (0, old), "the agent is restarted")
    eventually(lambda: conditions(board)["Ready"]["status"] == "True", "the node is ready")
    eventually(
        lambda: "No such file" in board.inside("ls", f"{RUN_DIR}/shutdown").stderr,
        "the shutdown marker file is removed",
    )
