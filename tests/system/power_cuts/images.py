"""Builds images with random content, and serves them from a real docker-registry."""

import gzip
import hashlib
import json
import shutil
import subprocess
import tarfile
import urllib.request
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.architecture import goarch
from edgekube.network.netns import run_inside
from edgekube.runtime.image_archive import write_archive
from tests.support.waiting import eventually

REGISTRY = "registry.test"
REGISTRY_MACHINE = "client1"
REGISTRY_PORT = 5000
FILE_COUNT = 32
FILE_BYTES = 256 << 10
SCRIPT = """
trap exit TERM
read uptime idle < /proc/uptime
echo $uptime $(cat /bin/busybox /data/* | sha256sum | cut -c1-64) $(cat /secret/value)
sleep 1d & wait
"""
"""Prints the time at which the container started, the digest of the image's files, and a Secret's value."""


@dataclass(frozen=True)
class Image:
    """An image archive. `digest` is what SCRIPT prints if the image's files are intact."""

    name: str
    archive: Path
    digest: str


def build_image(folder, repository, rng):
    busybox = Path(shutil.which("busybox"))
    files = {f"data/{number:03}": rng.randbytes(FILE_BYTES) for number in range(FILE_COUNT)}
    digest = hashlib.sha256(b"".join([busybox.read_bytes(), *files.values()])).hexdigest()
    image = Image(f"{REGISTRY}/{repository}:1", folder / f"{repository}.tar", digest)
    write_archive(
        image.archive,
        image.name,
        binary=busybox,
        applets=("sh", "cat", "cut", "sha256sum", "sleep"),
        files=files,
        command=("sh", "-c", SCRIPT),
        architecture=goarch(),
    )
    return image


class Registry:
    """A docker-registry on the lab's client machine, which nodes use as the mirror of REGISTRY."""

    def __init__(self, lab):
        self._lab = lab
        self._address = f"{lab.address(REGISTRY_MACHINE)}:{REGISTRY_PORT}"

    @contextmanager
    def running(self, folder):
        """Run the registry, and write the nodes' configuration to registries.yaml in `folder`."""
        mirrors = {REGISTRY: {"endpoint": [f"http://{self._address}"]}}
        (folder / "registries.yaml").write_text(json.dumps({"mirrors": mirrors}))
        storage = {"filesystem": {"rootdirectory": str(folder / "registry")}}
        settings = {"version": "0.1", "storage": storage, "http": {"addr": self._address}}
        (folder / "registry.yml").write_text(json.dumps(settings))
        self._lab.start([REGISTRY_MACHINE])
        command = self._lab.command(REGISTRY_MACHINE, ["docker-registry", "serve", folder / "registry.yml"])
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
            try:
                eventually(
                    lambda: self._lab.run(REGISTRY_MACHINE, ["ss", "-Hltn"]).stdout, "the registry listens"
                )
                yield self
            finally:
                self._lab.cut_power(REGISTRY_MACHINE)

    def push(self, image):
        """Upload an image as the OCI distribution specification describes it."""
        base = f"http://{self._address}/v2/{image.archive.stem}"
        with tarfile.open(image.archive) as archive:
            (entry,) = json.load(archive.extractfile("manifest.json"))
            config = archive.extractfile(entry["Config"]).read()
            layer = gzip.compress(archive.extractfile(entry["Layers"][0]).read(), 1)

        def upload(data, kind):
            digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
            location = self._request("POST", f"{base}/blobs/uploads/")["Location"]
            self._request("PUT", f"{location}&digest={digest}", data)
            return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": upload(config, "config.v1+json"),
            "layers": [upload(layer, "layer.v1.tar+gzip")],
        }
        self._request("PUT", f"{base}/manifests/1", json.dumps(manifest).encode(), manifest["mediaType"])

    def _request(self, method, url, data=b"", content_type="application/octet-stream"):
        """Send a request from the registry's machine, and return the headers of the response."""
        request = urllib.request.Request(url, data, {"Content-Type": content_type}, method=method)
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def send():
            with without_proxy.open(request, timeout=30) as response:
                return response.headers

        return run_inside(Path(f"/proc/{self._lab.machine(REGISTRY_MACHINE).handle.pid}/ns/net"), send)
