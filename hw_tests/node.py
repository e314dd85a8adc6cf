"""A board as its cluster sees it, through kubectl; and the pods that tests put on it."""

import http.client
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from .board import BOOT_ID, eventually

PORT = 18473
MEMORY_LIMIT = 32 << 20
WEB = f"""
mkdir -p /tmp/www; cd /tmp/www; cat {BOOT_ID} > boot
cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes > limit
dd if=/dev/null of=zeros bs=1M seek=1024
exec httpd -f -p {PORT}
"""


@dataclass(frozen=True)
class Cluster:
    """Runs kubectl, or edgekube's built-in commands if kubectl is not installed.

    Use only the commands and flags that both have (see docs/cli.md). An empty `kubeconfig` selects the default.
    """

    kubeconfig: str
    patience: float

    def attempt(self, *words: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
        program = shutil.which("kubectl", path=path) or shutil.which("edgekube", path=path)
        if not program:
            pytest.skip("requires kubectl or edgekube on PATH")
        command = [program, f"--kubeconfig={self.kubeconfig}", *words]
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=self.patience, check=False
        )

    def kubectl(self, *words: str, stdin: str = "") -> str:
        done = self.attempt(*words, stdin=stdin)
        if done.returncode:
            pytest.fail(f"kubectl {' '.join(words)}: {done.stderr.strip()}")
        return done.stdout

    def get(self, path: str) -> dict[str, Any]:
        """Return an object below /api/v1; an empty one without an answer, as when the board is the server, too."""
        return json.loads(
            self.attempt("get", "--request-timeout=20s", "--raw", f"/api/v1/{path}").stdout or "{}"
        )


@dataclass(frozen=True)
class Node:
    """A board's Node; its test pods run `image` in `namespace`."""

    cluster: Cluster
    name: str
    address: str
    namespace: str
    image: str

    def status(self) -> dict[str, Any]:
        return self.cluster.get(f"nodes/{self.name}").get("status", {})

    def is_ready(self, boot_id: str) -> bool:
        """Whether it is Ready in that boot: after a power cut the last report stands for a while."""
        status = self.status()
        conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
        return conditions.get("Ready") == "True" and status["nodeInfo"]["bootID"] == boot_id

    def create_pod(self, name: str, script: str, *, restart: str = "Never", **more: Any) -> None:
        container = {"name": "test", "image": self.image, "command": ["sh", "-c", script], **more}
        spec = {
            "nodeName": self.name,
            "restartPolicy": restart,
            "tolerations": [{"operator": "Exists"}],
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": False,
            "containers": [container],
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        self.cluster.kubectl("-n", self.namespace, "apply", "-f", "-", stdin=json.dumps(pod))

    def run_pod(self, name: str, script: str, **more: Any) -> str:
        """Run a pod to its end and return its log."""

        def has_ended() -> bool:
            status = self.cluster.get(f"namespaces/{self.namespace}/pods/{name}").get("status", {})
            for each in status.get("containerStatuses", ()):
                waiting = each["state"].get("waiting", {})
                assert waiting.get("reason") != "ImagePullBackOff", (
                    f"{self.image} cannot be pulled: give --image"
                )
            return status.get("phase") in {"Succeeded", "Failed"}

        self.create_pod(name, script, **more)
        eventually(has_ended, f"the pod {name} has ended", seconds=self.cluster.patience, pause=1)
        return self.cluster.kubectl("-n", self.namespace, "logs", name).strip()

    def start_web(self) -> None:
        """Start a web server on a port of the board, and wait for its answer."""
        ports = [{"containerPort": PORT, "hostPort": PORT}]
        limits = {"memory": str(MEMORY_LIMIT)}
        self.create_pod("web", WEB, restart="Always", ports=ports, resources={"limits": limits})
        eventually(lambda: self.ask_web("boot"), "the pod answers", seconds=self.cluster.patience, pause=0.1)

    def ask_web(self, name: str) -> str:
        """Return a file of the web server, "" without an answer."""
        connection = http.client.HTTPConnection(self.address, PORT, timeout=3)
        try:
            connection.request("GET", f"/{name}")
            return connection.getresponse().read().decode().strip()
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()
