"""Runs a web app on lab nodes behind NAT, and measures its downtime from a client on their LAN."""

import http.client
import json
import random
import shutil
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path

import pytest

from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.waiting import eventually

NODES = ("node1", "node2", "node3")
REQUEST_INTERVAL_SECONDS = 0.2
SCRIPT = """
trap exit TERM
[ "$SETTING" != bad ] && [ ! -e /faults/{version} ] || exit 1
{prelude}
echo {version}$SETTING > /www/index.html
httpd -p $PORT -h /www
until [ -e /faults/{version} ]; do sleep 0.5; done
exit 1
"""
"""Serves the version and its setting. It crashes if the setting is bad, or after `Shops.crash`."""


class Shops:
    """One app in a lab. Each node is a wave of its own."""

    def __init__(self, cluster, folder, port):
        self.cluster = cluster
        self.lab = cluster.lab
        self.folder = folder
        self.port = port
        self.name = f"app{port}"
        self.samples = defaultdict(list)
        """The time and the response of each request, by node. A failed request has the response ""."""
        (folder / "faults").mkdir()

    def build(self, image, version, *, prelude="", ballast_bytes=0):
        archive = self.folder / f"{version}.tar"
        write_archive(
            archive,
            image,
            binary=Path(shutil.which("busybox")),
            applets=("sh", "httpd", "sleep", "ip", "nc"),
            files={"www/ballast": random.Random(version).randbytes(ballast_bytes)},
            command=("sh", "-c", SCRIPT.format(version=version, prelude=prelude)),
            architecture=goarch(),
        )
        return archive

    def push(self, version, *, tag="", **options):
        image = f"{self.name}:{tag or version}"
        result = self.cluster.edgekube(
            "image", "push", image, "--archive", str(self.build(image, version, **options))
        )
        assert result.returncode == 0, result.stderr
        return image

    def crash(self, version):
        (self.folder / "faults" / version).touch()

    def apply(self, api_version, kind, *, metadata=(), **fields):
        manifest = {
            "apiVersion": api_version,
            "kind": kind,
            "metadata": {"name": self.name, **dict(metadata)},
            **fields,
        }
        self.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(manifest))

    def set_policy(self, **spec):
        waves = [
            {"name": node, "nodeSelector": {"matchLabels": {"kubernetes.io/hostname": node}}}
            for node in NODES[:-1]
        ]
        self.apply("edgekube.io/v1", "RolloutPolicy", spec={"waves": waves, "minReadySeconds": 3, **spec})

    def configure(self, name, setting):
        self.apply("v1", "ConfigMap", metadata={"name": name}, data={"SETTING": setting})

    def workload_spec(self, image, *, config="", **pod):
        container = {
            "name": "app",
            "image": image,
            "env": [{"name": "PORT", "value": str(self.port)}],
            "envFrom": [{"configMapRef": {"name": config}}] if config else [],
            "readinessProbe": {"httpGet": {"port": self.port}, "periodSeconds": 1, "timeoutSeconds": 10},
            "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}},
            "volumeMounts": [{"name": "faults", "mountPath": "/faults"}],
        }
        volume = {"name": "faults", "hostPath": {"path": str(self.folder / "faults")}}
        labels = {"app": self.name}
        spec = {"hostNetwork": True, "containers": [container], "volumes": [volume], **pod}
        return {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        }

    def roll_out(self, image, **options):
        metadata = {"annotations": {"edgekube.io/rollout-policy": self.name}}
        self.apply("apps/v1", "DaemonSet", metadata=metadata, spec=self.workload_spec(image, **options))

    def install(self, image, *, soak_seconds=600, **options):
        """Start the first version on all nodes."""
        self.set_policy(soakSeconds=soak_seconds)
        self.roll_out(image, **options)
        self.wait(lambda: all(self.served()), "the app runs")
        self.cluster.kubectl("rollout", "status", f"daemonset/{self.name}")

    def status(self):
        items = self.cluster.api.json("GET", "/apis/edgekube.io/v1/stagedrollouts")["items"]
        return next(
            (each.get("status", {}) for each in items if each["metadata"]["name"].endswith(self.name)), {}
        )

    def wait(self, condition, what, seconds=180):
        try:
            eventually(condition, what, seconds=seconds, interval=0.5)
        except pytest.fail.Exception:
            print(
                self.served(),
                self.status(),
                self.cluster.kubectl("get", "pods", "-o", "wide"),
                sep="\n",
            )
            raise

    def wait_for_phase(self, phase, seconds=180):
        self.wait(lambda: self.status()["phase"] == phase, f"the rollout is {phase}", seconds)

    def wait_for_soak(self, node):
        def is_soaking():
            status = self.status()
            reasons = {each["name"]: each.get("reason") for each in status.get("nodes", ())}
            return status["phase"] == "Progressing" and reasons.get(node) == "Soaking"

        self.wait(is_soaking, f"{node} soaks")

    def wait_for_versions(self, *versions):
        self.wait(lambda: self.served() == versions, f"the nodes serve {versions}")

    def reboot(self, node):
        self.lab.cut_power(node)
        self.wait(lambda: not self.samples[node][-1][1], f"{node} is off")
        self.lab.start_node(node)
        self.wait(lambda: self.samples[node][-1][1], f"{node} serves again")

    def served(self):
        return tuple(self.samples[node][-1][1] if self.samples[node] else "" for node in NODES)

    def timeline(self, node):
        """Return each response that a node gave since its first one, with the seconds for which it lasted."""
        samples = self.samples[node][:]
        changes = [next(run) for _, run in groupby(samples, key=lambda sample: sample[1])]
        spans = [
            (text, round(end - start, 1)) for (start, text), (end, _) in pairwise(changes + samples[-1:])
        ]
        return spans[1:] if spans and not spans[0][0] else spans

    def responses(self, node):
        return [text for text, _ in self.timeline(node)]

    def downtime(self, node):
        return sum(seconds for text, seconds in self.timeline(node) if not text)

    @contextmanager
    def measuring(self):
        """Send requests to every node during the block, and then print the downtime of each."""
        self.lab.start([self.lab.node_lan_client])
        namespace = Path(f"/proc/{self.lab.machine(self.lab.node_lan_client).handle.pid}/ns/net")
        stop = threading.Event()
        with ThreadPoolExecutor(len(NODES)) as pool:
            loops = [
                pool.submit(run_inside, namespace, partial(self._send_requests, node, stop)) for node in NODES
            ]
            try:
                yield self
            finally:
                stop.set()
        for node, loop in zip(NODES, loops, strict=True):
            loop.result()
            print(f"{node} was down for {self.downtime(node):.1f} s: {self.timeline(node)}")

    def _send_requests(self, node, stop):
        while not stop.wait(REQUEST_INTERVAL_SECONDS):
            try:
                with closing(
                    http.client.HTTPConnection(self.lab.address(node), self.port, timeout=5)
                ) as connection:
                    connection.request("GET", "/")
                    text = connection.getresponse().read().decode().strip()
            except (OSError, http.client.HTTPException):
                text = ""
            self.samples[node].append((time.monotonic(), text))
