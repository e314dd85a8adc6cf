"""A node under pressure, static pods, and a machine that is shut down: on real podman and a disk that really fills."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.e2e.harness import IMAGE, Cluster, running_cluster
from tests.support.e2e.manifests import STAY
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.timeout(240)]

SIZE = 256
"""MiB of the node's disk."""
FLAGS = (
    "--eviction-hard",
    "nodefs.available<40%",
    "--eviction-minimum-reclaim",
    "nodefs.available=5%",
    "--eviction-pressure-transition-period",
    "8s",
    "--kube-reserved",
    "cpu=100m",
    "--shutdown-grace-period",
    "20s",
    "--shutdown-grace-period-critical-pods",
    "5s",
)
RUN_DIR = "/run/edgekube-node"


@pytest.fixture(scope="module")
def board(tmp_path_factory) -> Iterator[Cluster]:
    """A cluster of its own on a small disk."""
    folder = tmp_path_factory.mktemp("pressure")
    disk = folder / "data" / "agent"
    disk.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SIZE}m", "ekt-pressure", str(disk)], check=True)
    try:
        with running_cluster(folder, name="ek-full", agent_flags=FLAGS) as cluster:
            yield cluster
    finally:
        subprocess.run(["umount", "-l", str(disk)], check=True)


def pod(name, command, spec=None, **container):
    main = {"image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": command, **container}
    spec = {"terminationGracePeriodSeconds": 2, **(spec or {})}
    return pod_manifest(name, spec, container=main, labels={"app": name})


def put(board, tree):
    board.kubectl("apply", "-f", "-", stdin=json.dumps(tree))


def phase(board, name):
    return board.kubectl("get", "pod", name, "-o", "jsonpath={.status.phase}", check=False)


def conditions(board):
    return {c["type"]: c for c in board.json("get", "node", "edge1")["status"]["conditions"]}


def taints(board):
    return {t["key"] for t in board.json("get", "node", "edge1")["spec"].get("taints", ())}


def reasons(board):
    return {event["reason"] for event in board.json("get", "events", "-A")["items"]}


def begun(board, name):
    """When the pod's container began: the same for as long as nobody touched it."""
    return board.json("get", "pod", name)["status"]["containerStatuses"][0]["containerID"]


def fill(path):
    """Use up what is left, to the last byte; not what an eviction frees meanwhile."""
    most = shutil.disk_usage(path.parent).free + (1 << 20)
    with path.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while file.tell() < most:
            file.write(bytes(1 << 14))


def test_a_full_disk_evicts_who_filled_it_and_recovers(board):
    put(board, pod("quiet", STAY))
    board.kubectl("wait", "--for=condition=Ready", "pod/quiet", "--timeout=60s")
    before = begun(board, "quiet")
    disk = board.options.data_dir / "agent"
    running = agent(board)
    # Just short of the threshold: else the pod may be evicted while it still writes.
    left = SIZE * 43 // 100
    much = (shutil.disk_usage(disk).free >> 20) - left
    script = f"head -c {much}m /dev/zero > /data/much; sleep 3600"
    put(
        board,
        pod(
            "greedy",
            ["sh", "-c", script],
            {"volumes": [{"name": "data", "emptyDir": {}}]},
            volumeMounts=[{"name": "data", "mountPath": "/data"}],
        ),
    )
    eventually(lambda: shutil.disk_usage(disk).free >> 20 <= left + 1, "the pod wrote all of it")
    fill(disk / "ballast")
    eventually(lambda: "node.kubernetes.io/disk-pressure" in taints(board), "the node is tainted")
    assert conditions(board)["DiskPressure"]["reason"] == "KubeletHasDiskPressure"
    put(board, pod("late", STAY, {"nodeName": "edge1"}))
    eventually(lambda: phase(board, "late") == "Failed", "the late pod is refused")
    assert board.json("get", "pod", "late")["status"]["message"] == (
        "Pod was rejected: The node had condition: [DiskPressure]. "
    )
    eventually(lambda: phase(board, "greedy") == "Failed", "the greedy pod is evicted")
    status = board.json("get", "pod", "greedy")["status"]
    assert status["reason"] == "Evicted"
    assert status["message"].startswith(
        "The node was low on resource: ephemeral-storage. Threshold quantity: "
    )
    assert any(c["type"] == "DisruptionTarget" and c["status"] == "True" for c in status["conditions"])
    eventually(lambda: {"Evicted", "EvictionThresholdMet"} <= reasons(board), "events tell")
    eventually(lambda: conditions(board)["DiskPressure"]["status"] == "False", "the pressure is over")
    eventually(lambda: "node.kubernetes.io/disk-pressure" not in taints(board), "new pods may come")
    assert (begun(board, "quiet"), phase(board, "quiet")) == (before, "Running")
    assert agent(board) == running
    (disk / "ballast").unlink()


def test_reserved_resources_are_not_allocatable(board):
    status = board.json("get", "node", "edge1")["status"]
    cores = int(status["capacity"]["cpu"])
    assert status["allocatable"]["cpu"] == f"{cores * 1000 - 100}m"
    put(board, {**pod("huge", STAY, resources={"requests": {"cpu": str(cores)}})})
    eventually(
        lambda: (
            "Insufficient cpu" in board.kubectl("get", "events", "--field-selector=involvedObject.name=huge")
        ),
        "the scheduler says why",
    )
    board.kubectl("delete", "pod", "huge")


def test_static_pods_and_their_mirrors(board):
    folder = board.options.data_dir / "agent" / "manifests"
    folder.mkdir(exist_ok=True)
    (folder / "bad.yaml").write_text("kind: [")
    (folder / "web.yaml").write_text(
        json.dumps(pod("static", ["sh", "-c", "echo from a file; exec sleep 3600"]))
    )
    name = "static-edge1"
    eventually(lambda: phase(board, name) == "Running", "the mirror runs")
    found = board.json("get", "pod", name)
    assert found["metadata"]["annotations"]["kubernetes.io/config.source"] == "file"
    assert found["metadata"]["ownerReferences"][0]["kind"] == "Node"
    eventually(lambda: "from a file" in board.kubectl("logs", name), "its log has it")
    assert "root" in board.kubectl("exec", name, "--", "id")
    before = begun(board, name)
    board.kubectl("delete", "pod", name, "--wait=false")
    eventually(
        lambda: any(
            each["metadata"]["uid"] != found["metadata"]["uid"] and each["status"].get("phase") == "Running"
            for each in board.json("get", "pods", f"--field-selector=metadata.name={name}")["items"]
        ),
        "the mirror is there again",
    )
    assert begun(board, name) == before
    eventually(lambda: "InvalidManifest" in reasons(board), "the bad file is told of")
    (folder / "web.yaml").unlink()
    (folder / "bad.yaml").unlink()
    eventually(lambda: "NotFound" in phase(board, name), "the mirror is gone")


def test_a_killed_podman_harms_no_pod(board):
    put(board, pod("steady", STAY))
    board.kubectl("wait", "--for=condition=Ready", "pod/steady", "--timeout=50s")
    before = begun(board, "steady")
    old = board.kill("system service --time=0")
    put(board, pod("fresh", STAY))
    eventually(lambda: phase(board, "fresh") == "Running", "a new pod runs")
    assert board.pid_of("system service --time=0") not in (0, old)
    assert (begun(board, "steady"), phase(board, "steady")) == (before, "Running")
    eventually(lambda: conditions(board)["Ready"]["status"] == "True", "the node is ready")
    board.kubectl("delete", "pod", "steady", "fresh", "--wait=false")


def agent(board):
    return board.pid_of("edgekube.cli.main agent")


def test_a_stopped_agent_leaves_pods_running_and_a_shutdown_ends_them(board):
    put(board, pod("calm", STAY))
    board.kubectl("wait", "--for=condition=Ready", "pod/calm", "--timeout=50s")
    before = begun(board, "calm")
    old = board.kill("edgekube.cli.main agent", signal.SIGTERM)
    eventually(lambda: agent(board) not in (0, old), "the agent is started again")
    # Ready may still be the old agent's word, while the new one has not even a signal handler.
    put(board, pod("next", STAY))
    eventually(lambda: phase(board, "next") == "Running", "the new agent works")
    assert (begun(board, "calm"), phase(board, "calm")) == (before, "Running")
    # What an init system without systemd does when the machine goes down.
    board.inside("touch", f"{RUN_DIR}/shutdown")
    old = board.kill("edgekube.cli.main agent", signal.SIGTERM)
    eventually(lambda: phase(board, "calm") == "Failed", "the pod is ended")
    status = board.json("get", "pod", "calm")["status"]
    assert status["reason"] == "Terminated"
    assert status["message"] == "Pod was terminated in response to imminent node shutdown."
    eventually(lambda: agent(board) not in (0, old), "the agent is started again")
    eventually(lambda: conditions(board)["Ready"]["status"] == "True", "the node is ready")
    eventually(lambda: "No such file" in board.inside("ls", f"{RUN_DIR}/shutdown").stderr, "the mark is gone")
