"""Applies the manifests in examples/ to a real cluster.

Stand-in images serve the same ports and paths as the real ones, and run as the same users.
"""

import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import demo
from edgekube.lib.architecture import goarch
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
EXAMPLES = REPO_ROOT / "examples"
EXAMPLE_URLS = {
    "home-assistant": "127.0.0.1:8123/manifest.json",
    "mosquitto": "NODE:31883/",
    "node-red": "NODE:31880/",
    "pi-hole": "NODE:31080/admin/",
    "monitoring": "NODE:31300/api/health",
}
"""The URL of each example according to its README. The stand-in for the MQTT broker also serves HTTP."""


def containers(documents):
    """Yield each container with its pod's spec."""
    for document in documents:
        if document["kind"] == "Deployment":
            pod = document["spec"]["template"]["spec"]
            yield from ((container, pod) for container in pod["containers"])


def paths_of(container):
    """Return the HTTP paths of the container's probes."""
    probes = (container.get(f"{name}Probe", {}) for name in ("startup", "readiness", "liveness"))
    return sorted({probe["httpGet"]["path"] for probe in probes if "httpGet" in probe})


def script_of(container):
    """Return a shell script that serves the ports and probe paths that the manifest declares."""
    lines = ["set -e", "mkdir -p /tmp/www"]
    for path in paths_of(container):
        file = f"/tmp/www{path}index.html" if path.endswith("/") else f"/tmp/www{path}"
        lines += [f"mkdir -p $(dirname {file})", f"echo {container['name']} > {file}"]
    claims = [mount["mountPath"] for mount in container["volumeMounts"] if "subPath" not in mount]
    lines += [f"[ ! -w {mount_path} ] || date > {mount_path}/started" for mount_path in claims]
    lines += ["echo ready > /tmp/www/index.html"]
    ports = [port["containerPort"] for port in container["ports"] if port.get("protocol", "TCP") == "TCP"]
    lines += [f"httpd -p {port} -h /tmp/www" for port in ports]
    return "\n".join([*lines, "trap 'exit 0' TERM", "while :; do sleep 1 & wait $!; done"])


def place_images(folder, documents):
    """Write a stand-in archive for every image into the agent's import directory."""
    for container, pod in containers(documents):
        user = str(pod.get("securityContext", {}).get("fsGroup", ""))
        write_archive(
            folder / f"example-{container['name']}.tar",
            container["image"],
            binary=Path(shutil.which("busybox") or "/bin/busybox"),
            applets=[*demo.APPLETS.split(), "dirname"],
            entrypoint=("sh", "-c", script_of(container), "stand-in"),
            user=user,
            architecture=goarch(),
        )


def test_every_example_manifest_has_an_end_to_end_test():
    assert {file.stem for file in EXAMPLES.glob("*.yaml")} == set(EXAMPLE_URLS)


@pytest.mark.parametrize("name", EXAMPLE_URLS)
def test_example_manifest_deploys_serves_http_and_writes_to_its_volume(cluster, name):
    file = EXAMPLES / f"{name}.yaml"
    documents = list(yaml.safe_load_all(file.read_text()))
    place_images(cluster.options.data_dir / "agent" / "images", documents)
    cluster.kubectl("apply", "-f", str(file))
    try:
        for document in documents:
            if document["kind"] == "Deployment":
                namespace_name = document["metadata"].get("namespace", "default")
                cluster.wait_for_rollout(
                    apps.DEPLOYMENTS, document["metadata"]["name"], namespace=namespace_name
                )
        node = cluster.get(core.NODES, "edge1")["status"]["addresses"][0]["address"]
        ask = (
            "timeout",
            "5",
            "busybox",
            "wget",
            "-qO-",
            f"http://{EXAMPLE_URLS[name].replace('NODE', node)}",
        )

        def answer():
            return cluster.inside(*ask).stdout.strip()

        eventually(answer, f"{shlex.join(ask)} gets a response")
        for container, pod in containers(documents):
            claims = {volume["name"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume}
            (mount_path,) = (
                mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] in claims
            )
            namespace_name = next(
                d["metadata"].get("namespace", "default") for d in documents if d["kind"] == "Deployment"
            )
            assert cluster.kubectl(
                "-n",
                namespace_name,
                "exec",
                f"deploy/{container['name']}",
                "--",
                "cat",
                f"{mount_path}/started",
            )
    finally:
        cluster.kubectl("delete", "-f", str(file), "--wait", timeout=120)
