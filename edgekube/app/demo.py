"""Demo for `edgekube up --demo` and `edgekube lab up --demo`: a Deployment of two web servers and a Service."""

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgekube.app import sandbox
from edgekube.app.options import UpOptions, in_url
from edgekube.app.paths import ServerPaths
from edgekube.app.up import Api, Say, UpError, agent_paths
from edgekube.client import kubeconfig
from edgekube.lib.architecture import goarch

if TYPE_CHECKING:
    from edgekube.app.lab import Lab

IMAGE = "localhost/edgekube-demo:1"
NAME = "demo"
PORT = 8080
NODE_PORT = 30080
"""The port of a lab's nodes that leads to the Service."""
SCRIPT = """
mkdir -p /www && echo "Hello from ${POD_NAME:-$(hostname)}${NODE_NAME:+ on $NODE_NAME}" > /www/index.html
[ -e /proc/net/if_inet6 ] && all='[::]:'
exec httpd -f -p ${all}8080 -h /www
"""
APPLETS = (
    "sh httpd wget nc nslookup cat echo ls mkdir rm touch tar env hostname ps kill id sleep date tail head grep seq "
    "tty stty true false test dd"
)
READY = 60.0
"""Seconds the demo may take to become ready."""


def run(options: UpOptions, say: Say) -> str:
    """Make the image, apply the manifests, wait for 2/2 and return the Service's answer."""
    api = Api(kubeconfig.load((ServerPaths(options.data_dir / "server").kubeconfig,)))
    place_image(agent_paths(options).root / "images")
    apply(api, "/apis/apps/v1/namespaces/default/deployments", deployment())
    apply(api, "/api/v1/namespaces/default/services", service())
    wait(api, say)
    address = api.json("GET", f"/api/v1/namespaces/default/services/{NAME}")["spec"]["clusterIP"]
    answer = ask(options, address)
    say(f"Service {NAME} ({address}) answers: {answer}")
    return answer


def run_in_lab(lab: "Lab", say: Say) -> None:
    """Apply the manifests, wait for 2/2 and call the Service from a client; the image is on every node."""
    api = lab.api()
    exposed = service()
    exposed["spec"]["type"] = "NodePort"
    exposed["spec"]["ports"][0]["nodePort"] = NODE_PORT
    apply(api, "/apis/apps/v1/namespaces/default/deployments", deployment())
    apply(api, "/api/v1/namespaces/default/services", exposed)
    wait(api, say)
    client, url = lab.clients[0], f"http://{in_url(lab.address(lab.names[0]))}:{NODE_PORT}/"
    say(f"{url} answers {client}: {_answer(url, lambda command: lab.command(client, command))}")


def place_image(folder: Path) -> None:
    """Put the image's archive where the agent loads images from; the same bytes every time."""
    from edgekube.runtime.image_archive import write_archive  # noqa: PLC0415 - only the demo builds images

    busybox = shutil.which("busybox") or "/bin/busybox"
    if not Path(busybox).exists():
        raise UpError("busybox is missing; apt-get install busybox-static")
    applets = APPLETS.split()
    folder.mkdir(parents=True, exist_ok=True)
    write_archive(
        folder / "edgekube-demo.tar",
        IMAGE,
        binary=Path(busybox),
        applets=applets,
        command=("sh", "-c", SCRIPT),
        architecture=goarch(),
    )


def apply(api: Api, collection: str, manifest: dict[str, Any]) -> None:
    """Create, or patch what is there."""
    name = manifest["metadata"]["name"]
    try:
        api.call("GET", f"{collection}/{name}")
    except UpError:
        api.json("POST", collection, manifest)
    else:
        api.json(
            "PATCH", f"{collection}/{name}", manifest, content_type="application/strategic-merge-patch+json"
        )


def wait(api: Api, say: Say) -> None:
    """Wait until both replicas are ready."""
    deadline, said = time.monotonic() + READY, -1
    while time.monotonic() < deadline:
        ready = (
            api.json("GET", f"/apis/apps/v1/namespaces/default/deployments/{NAME}")
            .get("status", {})
            .get("readyReplicas", 0)
        )
        if ready != said:
            say(f"Deployment {NAME}: {ready}/2 Ready")
            said = ready
        if ready == 2:
            return
        time.sleep(0.1)
    pods = api.json("GET", f"/api/v1/namespaces/default/pods?labelSelector=app%3D{NAME}")["items"]
    states = "; ".join(f"{pod['metadata']['name']}: {pod.get('status', {})}" for pod in pods)
    raise UpError(f"Deployment {NAME} is not ready after {READY:.0f} s: {states}")


def ask(options: UpOptions, address: str) -> str:
    """Call the Service from the node, as a pod would; endpoints may need a moment to arrive there."""
    handle = sandbox.find(options.run_dir, options.name)
    if not options.sandbox:
        return _answer(f"http://{in_url(address)}/", list)
    if handle is None:
        raise UpError("the cluster is gone")
    return _answer(f"http://{in_url(address)}/", lambda command: sandbox.enter(handle, command))


def _answer(url: str, enter: Callable[[Sequence[str]], Sequence[str]]) -> str:
    """Return what a URL answers in the machine that `enter` leads a command into."""
    code = f"import urllib.request as u; print(u.urlopen('{url}', timeout=5).read().decode(), end='')"
    command = enter([sys.executable, "-c", code])
    result = subprocess.CompletedProcess[str](command, 1, "", "")
    for _ in range(50):
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - our own command
        if result.returncode == 0:
            return result.stdout.strip()
        time.sleep(0.1)
    raise UpError(f"{url} does not answer: {result.stderr.strip().splitlines()[-1:]}")


def deployment() -> dict[str, Any]:
    """Return the demo's Deployment."""
    container = {
        "name": "web",
        "image": IMAGE,
        "ports": [{"name": "http", "containerPort": PORT}],
        "env": [
            {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ],
        "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 1},
        "resources": {"requests": {"cpu": "10m", "memory": "8Mi"}, "limits": {"memory": "32Mi"}},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": NAME, "labels": {"app": NAME}},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": NAME}},
            "template": {
                "metadata": {"labels": {"app": NAME}},
                "spec": {"terminationGracePeriodSeconds": 2, "containers": [container]},
            },
        },
    }


def service() -> dict[str, Any]:
    """Return the demo's Service."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": NAME, "labels": {"app": NAME}},
        "spec": {"selector": {"app": NAME}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]},
    }
