"""Pushes images to a lab, runs them, and counts the traffic of the lab's sites."""

import tempfile
import uuid
from pathlib import Path

from edgekube.lab.topology import Role
from tests.support.e2e.harness import BIN
from tests.support.layered_images import write_image
from tests.support.waiting import eventually

TIMEOUT_SECONDS = 600


def push(cluster, image, layers, *, namespace="default"):
    """Push an image with `edgekube image push`. `layers` has each tar file, keyed by its instruction."""
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as archive:
        write_image(Path(archive.name), image, layers)
        command = [BIN / "edgekube", "image", "push", image, "--archive", archive.name, "-n", namespace]
        result = cluster.run(command, timeout=TIMEOUT_SECONDS)
    assert result.returncode == 0, result.stderr + cluster.logs()


def run_pod(cluster, node, image, *, command, namespace="default", timeout=TIMEOUT_SECONDS):
    """Run a command in an image on a node, and return its output."""
    name = f"run-{uuid.uuid4().hex[:8]}"
    pods = f"/api/v1/namespaces/{namespace}/pods"
    container = {"name": "main", "image": image, "command": command}
    spec = {"nodeName": node, "restartPolicy": "Never", "containers": [container]}
    cluster.api.json("POST", pods, {"metadata": {"name": name}, "spec": spec})
    try:
        eventually(
            lambda: cluster.api.json("GET", f"{pods}/{name}")["status"]["phase"] in {"Succeeded", "Failed"},
            f"{image} has run on {node}",
            timeout,
            interval=0.5,
        )
    except BaseException:
        print(cluster.kubectl("describe", "pod", name, "-n", namespace), cluster.logs())
        raise
    return cluster.kubectl("logs", name, "-n", namespace)


def uplink_bytes(lab, node):
    """Return the bytes that the NAT router of a node's site has exchanged with the outside."""
    routers = [name for name, machine in lab.topology.items() if machine.role is Role.NAT]
    router = routers[lab.names.index(node) % len(routers)]
    lines = Path(f"/proc/{lab.machine(router).handle.pid}/net/dev").read_text().splitlines()
    counters = next(line for line in lines if "wan:" in line).partition(":")[2].split()
    return int(counters[0]) + int(counters[8])
