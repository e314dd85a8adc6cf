"""Deploy the demo of `edgekube up --demo` and `edgekube lab up --demo`.

The demo is a Deployment with two web servers, and a Service in front of them.
"""

import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgekube.client import kubeconfig
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.network.own_address import own_address
from edgekube.install.local import sandbox
from edgekube.install.local.up import (
    Api,
    OutageError,
    ProgressReporter,
    UpError,
    agent_paths,
    pause_after_poll,
)
from edgekube.lib.architecture import goarch
from edgekube.lib.net.hosts import socket_family, url_host

if TYPE_CHECKING:
    from edgekube.lab import Lab

IMAGE = "localhost/edgekube-demo:1"
NAME = "demo"
PORT = 8080
NODE_PORT = 30080
"""The Service's node port, unless that port is in use."""
FALLBACK_NODE_PORTS = range(30180, 30280)
SCRIPT = """
mkdir -p /www && echo "Hello from ${POD_NAME:-$(hostname)}${NODE_NAME:+ on $NODE_NAME}" > /www/index.html
[ -e /proc/net/if_inet6 ] && all='[::]:'
exec httpd -f -p ${all}8080 -h /www
"""
APPLETS = (
    "sh httpd wget nc nslookup cat echo ls mkdir rm touch tar env hostname ps kill id sleep "
    "date tail head grep seq "
    "tty stty true false test dd"
)
READY_TIMEOUT_SECONDS = 180.0
"""The time to wait for the demo to become ready."""
_FETCH = """
import sys, urllib.request
without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
print(without_proxy.open(sys.argv[1], timeout=5).read().decode(), end="")
"""

Enter = Callable[[Sequence[str]], Sequence[str]]
"""Wraps a command so that it runs on a particular machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoEndpoint:
    """The IP address and the port at which the demo's Service responds."""

    address: str
    port: int

    @property
    def url(self) -> str:
        """The URL of the demo application's web page."""
        return f"http://{url_host(self.address)}:{self.port}/"


def run(options: UpOptions, report: ProgressReporter) -> DemoEndpoint:
    """Deploy the demo on a single-machine cluster, and wait until it responds.

    Raises:
        UpError: The demo could not be deployed or does not respond.
    """
    api = Api(kubeconfig.load((ServerPaths(options.data_dir / "server").kubeconfig,)))
    place_image(agent_paths(options).root / "images")
    is_ipv6 = options.families.startswith("IPv6")
    address = options.publish_address if options.sandbox else own_address(ipv6=is_ipv6)
    endpoint = _deploy(api, report, host_address=address, node_address=options.node_addresses[0])
    enter: Enter = list
    if not address:
        machine = sandbox.find(options.run_dir, options.name)
        if machine is None:
            raise UpError("cannot test the demo Service, because the cluster has stopped")
        enter = partial(sandbox.enter, machine)
    report(f"Service {NAME} responds: {_fetch(endpoint.url, enter)}")
    return endpoint


def run_in_lab(lab: "Lab", report: ProgressReporter) -> DemoEndpoint:
    """Deploy the demo application on a simulated cluster, and wait until it responds.

    The nodes must already have the demo's container image.

    Raises:
        UpError: The demo could not be deployed or does not respond.
    """
    address = lab.options.publish_address
    endpoint = _deploy(lab.api(), report, host_address=address, node_address=lab.address(lab.names[0]))
    enter: Enter = list if address else partial(lab.command, lab.node_lan_client)
    report(f"Service {NAME} responds: {_fetch(endpoint.url, enter)}")
    return endpoint


def _deploy(api: Api, report: ProgressReporter, *, host_address: str, node_address: str) -> DemoEndpoint:
    """Deploy the demo application, and wait until it is ready.

    `host_address` is the IP address at which the host can reach NodePorts, or "" if it cannot reach them.

    A server that has just started on a slow board may fail to respond in time. Each step can safely be
    repeated, so an outage starts them again.
    """
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    while True:
        started_at = time.monotonic()
        try:
            port = _apply_manifests(api, host_address)
            _wait_until_ready(api, report, deadline=deadline)
        except OutageError:
            if time.monotonic() >= deadline:
                raise
            pause_after_poll(started_at)
        else:
            return DemoEndpoint(address=host_address or node_address, port=port)


def _apply_manifests(api: Api, host_address: str) -> int:
    """Create or update the demo's Deployment and Service, and return the Service's NodePort."""
    services = api.json("GET", "/api/v1/services")["items"]
    port = _choose_node_port(services, host_address)
    exposed = service()
    exposed["spec"]["type"] = "NodePort"
    exposed["spec"]["ports"][0]["nodePort"] = port
    workload = deployment()
    # A pod with a memory limit cannot run on Raspberry Pi OS until the memory cgroup is enabled.
    del workload["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]
    apply(api, "/apis/apps/v1/namespaces/default/deployments", workload)
    apply(api, "/api/v1/namespaces/default/services", exposed)
    return port


def _choose_node_port(services: Sequence[dict[str, Any]], host_address: str) -> int:
    """Return the existing NodePort of the demo's Service, or choose a free port for a new Service."""
    taken = set()
    for each in services:
        ports = [port["nodePort"] for port in each["spec"].get("ports", ()) if port.get("nodePort")]
        if ports and (each["metadata"]["namespace"], each["metadata"]["name"]) == ("default", NAME):
            return int(ports[0])
        taken.update(ports)
    for port in (NODE_PORT, *FALLBACK_NODE_PORTS):
        if port not in taken and not (host_address and _is_in_use(host_address, port)):
            return port
    raise UpError(f"the demo needs a free port, but {NODE_PORT} and all of its alternatives are in use")


def _is_in_use(address: str, port: int) -> bool:
    try:
        socket.create_server((address, port), family=socket_family(address)).close()
    except OSError:
        return True
    return False


def place_image(folder: Path) -> None:
    """Build the demo application's container image archive in `folder`.

    The agent loads images from that directory. The archive is reproducible, so it has the same bytes every
    time.
    """
    from edgekube.host.runtime.image_archive import write_archive  # noqa: PLC0415 - only the demo builds images

    busybox = shutil.which("busybox") or "/bin/busybox"
    if not Path(busybox).exists():
        raise UpError("busybox is missing. Install it with: apt-get install busybox-static")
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
    """Create or update an object with server-side apply.

    Args:
        api: The API client.
        collection: The URL path of the object's resource, such as `/api/v1/namespaces/default/services`.
        manifest: The object to apply.
    """
    path = f"{collection}/{manifest['metadata']['name']}?fieldManager=edgekube-demo&force=true"
    api.json("PATCH", path, manifest, content_type="application/apply-patch+yaml")


def _wait_until_ready(api: Api, report: ProgressReporter, *, deadline: float) -> None:
    """Wait until both replicas of the demo's Deployment are ready."""
    reported = -1
    while (started_at := time.monotonic()) < deadline:
        ready = (
            api.json("GET", f"/apis/apps/v1/namespaces/default/deployments/{NAME}")
            .get("status", {})
            .get("readyReplicas", 0)
        )
        if ready != reported:
            report(f"Deployment {NAME}: {ready}/2 Ready")
            reported = ready
        if ready == 2:
            return
        pause_after_poll(started_at)
    raise UpError(
        f"Deployment {NAME} is not ready after {READY_TIMEOUT_SECONDS:.0f} seconds. "
        "To see why, run: edgekube status"
    )


def _fetch(url: str, enter: Enter) -> str:
    """Fetch the demo's web page, and retry until its Service responds.

    Raise UpError on timeout.
    """
    command = enter([sys.executable, "-I", "-c", _FETCH, url])
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    while True:
        started_at = time.monotonic()
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - a fixed command
        if result.returncode == 0:
            return result.stdout.strip()
        if time.monotonic() > deadline:
            reason = result.stderr.strip().rpartition("\n")[2]
            raise UpError(
                f"{url} does not respond: {reason}\nTo see why, run: kubectl describe service {NAME}"
            )
        pause_after_poll(started_at)


def deployment() -> dict[str, Any]:
    """Return the manifest of the demo application's Deployment."""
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
    """Return the manifest of the demo application's Service."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": NAME, "labels": {"app": NAME}},
        "spec": {"selector": {"app": NAME}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]},
    }
