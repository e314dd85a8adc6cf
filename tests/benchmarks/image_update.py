"""Counts the bytes at a site's uplink while a node updates a Python application, with and without deltas.

Each image has two layers. The second is a new virtual environment into which pip has installed one release of
the application, as a typical Dockerfile does. The first is the same in both images, so an update never
transfers it. It contains only busybox instead of an operating system, so the application itself does not run.

The lab has two sites behind NAT, with one node each. node1 has the old release and gets the new one as a
delta. node2 has only the first layer, so it pulls the second in full, as it would from any registry. The
bytes are those of the NAT router's outer interface in both directions, from the creation of the pod until its
end. They include TLS and the agent's other traffic. Virtual interfaces merge packets, so a real connection
carries a few percent more in headers.

The optional arguments are the old and the new release, each as `PACKAGE==VERSION`. The default is the
monitoring tool Glances with its web server. The layers are cached in /var/cache/edgekube-tests.
"""

import sys
import tempfile
import time
from pathlib import Path

from tests.benchmarks.method import compare
from tests.support.e2e.harness import running_lab
from tests.support.e2e.image_updates import push, run_pod, uplink_bytes
from tests.support.layered_images import busybox_layer
from tests.support.machines.images import CACHE, cached, remove, run

DEFAULT_RELEASES = ("glances[web]==4.3.3", "glances[web]==4.4.1")
MB = 10**6


def application_layer(release):
    """Return the tar file of a virtual environment in /opt/app that contains a release."""

    def build(folder):
        # Compiled modules contain their own path, so every release is installed in the same place.
        root = CACHE / "image-update-root"
        remove(root)
        run(sys.executable, "-m", "venv", root / "opt/app")
        run(root / "opt/app/bin/pip", "install", "--quiet", release)
        folder.mkdir()
        run("tar", "-C", root, "--sort=name", "-cf", folder / "layer.tar", "opt")
        remove(root)

    return (cached("image-update", (release, sys.version), build) / "layer.tar").read_bytes()


def update(cluster, node, version):
    """Run the new image on a node, and return the megabytes at its site's uplink and the seconds."""
    before = uplink_bytes(cluster.lab, node)
    started_at = time.monotonic()
    output = run_pod(cluster, node, "app:new", command=("sh", "-c", "echo /opt/app/lib/*/*/*.dist-info"))
    assert f"-{version}.dist-info" in output, output
    return (uplink_bytes(cluster.lab, node) - before) / MB, time.monotonic() - started_at


def measure(old, new):
    base = {"ADD busybox": busybox_layer()}
    old_layer = application_layer(old)
    new_layer = application_layer(new)
    version = new.rpartition("==")[2]
    with (
        tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as temporary,
        running_lab(Path(temporary), name="ekb", nodes=2, sites=2) as cluster,
    ):
        # Deltas are created only against the images of the same namespace.
        push(cluster, "base:1", base, namespace="kube-public")
        run_pod(cluster, "node2", "base:1", command=("sleep", "0"), namespace="kube-public")
        push(cluster, "app:old", base | {f"RUN pip install {old}": old_layer})
        push(cluster, "app:new", base | {f"RUN pip install {new}": new_layer})
        run_pod(cluster, "node1", "app:old", command=("sleep", "0"))
        plain_megabytes, plain_seconds = update(cluster, "node2", version)
        delta_megabytes, delta_seconds = update(cluster, "node1", version)
    return {
        "Changed layer without compression, MB": len(new_layer) / MB,
        "Uplink for a plain pull, MB": plain_megabytes,
        "Uplink with a delta, MB": delta_megabytes,
        "Uplink with a delta, % of a plain pull": 100 * delta_megabytes / plain_megabytes,
        "Time for a plain pull on a fast connection, s": plain_seconds,
        "Time with a delta, including its creation, s": delta_seconds,
    }


if __name__ == "__main__":
    releases = sys.argv[1:] or DEFAULT_RELEASES
    compare({" to ".join(releases): lambda: measure(*releases)}, runs=1)
