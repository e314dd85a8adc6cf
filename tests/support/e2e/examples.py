"""Builds stand-in images for the manifests in examples/."""

import shutil
from pathlib import Path

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import demo
from edgekube.lib.architecture import goarch
from tests.support.paths import REPO_ROOT

EXAMPLES = REPO_ROOT / "examples"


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
