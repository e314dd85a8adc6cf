"""Compares the cost of reconnecting an offline node with the cost of resending all of its state.

It reads the network and disk bytes from the kernel's counters.

The node's ten pods tolerate being offline for 5 seconds, so within 90 seconds the server does everything that
it would do in a day. One of their ConfigMaps and one of 50 Services change while the node is offline.

Run it as root with `python tests/benchmarks/reconnect.py [seconds offline]`. The benchmark only prints its
results.
"""

import os
import shutil
import socket
import sys
import tempfile
import time
from pathlib import Path

import psutil

from edgekube.lab import Lab, LabOptions, demo
from tests.benchmarks.idle import HEADER_BYTES, bytes_written, link_counters
from tests.benchmarks.sandboxed_cluster import SCRIPT, load_summary, pids, resident

NAMESPACE_PATH = "v1/namespaces/default"
SETTLE_SECONDS = 40


def create_workloads(api):
    for number in range(50):
        api.json(
            "POST",
            f"/api/{NAMESPACE_PATH}/services",
            {
                "metadata": {"name": f"s{number}"},
                "spec": {"selector": {"app": f"a{number}"}, "ports": [{"port": 80}]},
            },
        )
    for name in (f"a{number}" for number in range(10)):
        api.json("POST", f"/api/{NAMESPACE_PATH}/configmaps", config_map(name))
        spec = {
            "containers": [{"name": "main", "image": demo.IMAGE, "command": ["sh", "-c", SCRIPT]}],
            "volumes": [{"name": "settings", "configMap": {"name": name}}],
            "nodeSelector": {"kubernetes.io/hostname": "node1"},
            "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}],
        }
        template = {"metadata": {"labels": {"app": name}}, "spec": spec}
        api.json(
            "POST",
            f"/apis/apps/{NAMESPACE_PATH}/deployments",
            {
                "metadata": {"name": name},
                "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
            },
        )


def config_map(name):
    return {"metadata": {"name": name}, "data": {"file": os.urandom(2000).hex()}}


def settled(lab):
    """Wait until all pods have been running for a while, and return their container IDs."""
    for _ in range(300):
        pods = lab.api().json("GET", f"/api/{NAMESPACE_PATH}/pods")["items"]
        if lab.ready("node1") and [pod["status"]["phase"] for pod in pods] == ["Running"] * 10:
            break
        time.sleep(1)
    time.sleep(SETTLE_SECONDS)
    pods = lab.api().json("GET", f"/api/{NAMESPACE_PATH}/pods")["items"]
    return {each.get("containerID") for pod in pods for each in pod["status"].get("containerStatuses", ())}


def report(lab, title, action, containers):
    folder = str(lab.options.directory / "node1")

    def writes():
        return {
            pid: bytes_written(pid)
            for pattern in ("main agent", "system service")
            for pid in pids(pattern, folder)
        }

    before = writes()
    action()
    now = settled(lab)
    payload, segments = link_counters(max(pids("main agent", folder), key=resident))
    flash = sum(count - before.get(pid, 0) for pid, count in writes().items())
    print(
        f"{title:12} {payload:7} bytes of TCP payload, {payload + HEADER_BYTES * segments:7} with headers, "
        f"{flash:8} written, {len(now - containers)} containers new",
        flush=True,
    )
    return now


def measure(lab, seconds):
    def forget_everything():
        shutil.rmtree(lab.options.directory / "node1/agent/desired-state")
        psutil.Process(max(pids("main agent", str(lab.options.directory / "node1")), key=resident)).kill()
        time.sleep(5)

    create_workloads(lab.api())
    containers = settled(lab)
    lab.link("node1", "down")
    lab.api().json("PUT", f"/api/{NAMESPACE_PATH}/configmaps/a0", config_map("a0"))
    lab.api().call("DELETE", f"/api/{NAMESPACE_PATH}/services/s49")
    time.sleep(seconds)
    print(f"10 pods, {seconds:.0f} s offline, {load_summary()}")
    containers = report(lab, "return", lambda: lab.link("node1", "up"), containers)
    report(lab, "full resend", forget_everything, containers)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory(prefix="ekb-") as folder,
        socket.create_server(("127.0.0.1", 0)) as probe,
    ):
        port = probe.getsockname()[1]
        _ = probe.close()
        demo.place_image(Path(folder, "images"))
        lab = Lab(
            LabOptions(
                directory=Path(folder, "lab"),
                name=f"ekb-{os.getpid()}",
                port=port,
                images=tuple(Path(folder, "images").iterdir()),
                nodes=2,
            )
        )
        try:
            lab.up()
            measure(lab, float(sys.argv[1]) if sys.argv[1:] else 90.0)
        finally:
            lab.down()
