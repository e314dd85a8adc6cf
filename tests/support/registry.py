"""Runs a real docker-registry in a lab, and uploads images to it."""

import hashlib
import json
import subprocess
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from edgekube.host.network.netns import run_inside
from tests.support.waiting import eventually

REGISTRY = "registry.test"
REGISTRY_MACHINE = "client1"
REGISTRY_PORT = 5000


class Registry:
    """A docker-registry on the lab's client machine, which nodes use as the mirror of REGISTRY."""

    def __init__(self, lab):
        self._lab = lab
        self._address = f"{lab.address(REGISTRY_MACHINE)}:{REGISTRY_PORT}"

    @contextmanager
    def running(self, folder):
        """Run the registry, and write the nodes' configuration to registries.yaml in `folder`.

        The client machine is powered off at the end.
        """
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

    def push(self, repository, *, config, layer, base_layers=()):
        """Upload an image with the tag `1`, as the OCI distribution specification describes it.

        Args:
            repository: The image's name without the registry and the tag.
            config: The image's configuration as encoded JSON.
            layer: The image's top layer as a gzipped tar file.
            base_layers: The layers below it, in the same format.
        """
        base = f"http://{self._address}/v2/{repository}"

        def upload(data, kind):
            digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
            location = self._request("POST", f"{base}/blobs/uploads/")["Location"]
            self._request("PUT", f"{location}&digest={digest}", data)
            return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": upload(config, "config.v1+json"),
            "layers": [upload(each, "layer.v1.tar+gzip") for each in (*base_layers, layer)],
        }
        self._request("PUT", f"{base}/manifests/1", json.dumps(manifest).encode(), manifest["mediaType"])

    def _request(self, method, url, data=b"", content_type="application/octet-stream"):
        """Send a request from the registry's machine, and return the headers of the response."""
        request = urllib.request.Request(url, data, {"Content-Type": content_type}, method=method)
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def send():
            with without_proxy.open(request, timeout=120) as response:
                return response.headers

        return run_inside(Path(f"/proc/{self._lab.machine(REGISTRY_MACHINE).handle.pid}/ns/net"), send)
