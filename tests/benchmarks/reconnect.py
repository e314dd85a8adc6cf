"""
Measure what a board's return costs against a full resend: bytes on its cable and to its disk, by the kernel's counters.

Run as root: `python tests/benchmarks/reconnect.py [seconds away]`. Its ten pods tolerate 5 s, so the server does in 90 s all that
it would in a day; one of their ConfigMaps and one of 50 Services change meanwhile. Nothing is asserted.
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
from tests.benchmarks.idle import HEADER_BYTES, link_counters, written
from tests.benchmarks.sandboxed_cluster import SCRIPT, busy, pids, resident

SPACE = "v1/namespaces/default"
SETTLE_SECONDS = 40


def furnish(api):
    for number in range(50):
        api.json(
            "POST",
            f"/api/{SPACE}/services",
            {
                "metadata": {"name": f"s{number}"},
                "spec": {"selector": {"app": f"a{number}"}, "ports": [{"port": 80}]},
            },
        )
    for name in (f"a{number}" for number in range(10)):
        api.json("POST", f"/api/{SPACE}/configmaps", settings(name))
        spec = {
            "containers": [{"name": "main", "image": demo.IMAGE, "command": ["sh", "-c", SCRIPT]}],
            "volumes": [{"name": "settings", "configMap": {"name": name}}],
            "nodeSelector": {"kubernetes.io/hostname": "node1"},
            "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}],
        }
        template = {"metadata": {"labels": {"app": name}}, "spec": spec}
        api.json(
            "POST",
            f"/apis/apps/{SPACE}/deployments",
            {
                "metadata": {"name": name},
                "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
            },
        )


def settings(name):
    return {"metadata": {"name": name}, "data": {"file": os.urandom(2000).hex()}}


def settled(lab):
    """Return the pods' containers, a while after all run."""
    for _ in range(300):
        pods = lab.api().json("GET", f"/api/{SPACE}/pods")["items"]
        if lab.ready("node1") and [pod["status"]["phase"] for pod in pods] == ["Running"] * 10:
            break
        time.sleep(1)
    time.sleep(SETTLE_SECONDS)
    pods = lab.api().json("GET", f"/api/{SPACE}/pods")["items"]
    return {each.get("containerID") for pod in pods for each in pod["status"].get("containerStatuses", ())}


def report(lab, title, action, containers):
    folder = str(lab.options.directory / "node1")

    def writes():
        return {
            pid: written(pid) for words in ("main agent", "system service") for pid in pids(words, folder)
        }

    before = writes()
    action()
    now = settled(lab)
    payload, segments = link_counters(max(pids("main agent", folder), key=resident))
    flash = sum(count - before.get(pid, 0) for pid, count in writes().items())
    print(
        f"{title:12} {payload:7} bytes of TCP payload, {payload + HEADER_BYTES * segments:7} with headers, {flash:8} written, {len(now - containers)} containers new",
        flush=True,
    )
    return now


def measure(lab, seconds):
    def forget_everything():
        shutil.rmtree(lab.options.directory / "node1/agent/desired-state")
        psutil.Process(max(pids("main agent", str(lab.options.directory / "node1")), key=resident)).kill()
        time.sleep(5)

    furnish(lab.api())
    containers = settled(lab)
    lab.link("node1", "down")
    lab.api().json("PUT", f"/api/{SPACE}/configmaps/a0", settings("a0"))
    lab.api().call("DELETE", f"/api/{SPACE}/services/s49")
    time.sleep(seconds)
    print(f"10 pods, {seconds:.0f} s away, {busy()}")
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
