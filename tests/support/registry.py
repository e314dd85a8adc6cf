"""Runs a real docker-registry in a lab, and uploads images to it."""

import hashlib
import json
import ssl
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
        """Upload an image with the tag `1`. `layer` is its top layer. See `upload_image`."""
        namespace = Path(f"/proc/{self._lab.machine(REGISTRY_MACHINE).handle.pid}/ns/net")
        url = f"http://{self._address}/v2/{repository}"
        upload_image(namespace, url, tag="1", config=config, layers=(*base_layers, layer))


def upload_image(namespace, url, *, tag, config, layers):
    """Upload an image, as the OCI distribution specification describes it.

    Args:
        namespace: The path of a network namespace that reaches the registry.
        url: The URL of the repository. Its certificate is not verified.
        tag: The image's tag.
        config: The image's configuration as encoded JSON.
        layers: The image's layers as gzipped tar files, from the bottom to the top.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )

    def send(method, target, data=b"", content_type="application/octet-stream"):
        request = urllib.request.Request(target, data, {"Content-Type": content_type}, method=method)
        with run_inside(namespace, lambda: opener.open(request, timeout=120)) as response:
            return response.headers

    def upload(data, kind):
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        location = send("POST", f"{url}/blobs/uploads/")["Location"]
        send("PUT", f"{location}&digest={digest}", data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": upload(config, "config.v1+json"),
        "layers": [upload(each, "layer.v1.tar+gzip") for each in layers],
    }
    send("PUT", f"{url}/manifests/{tag}", json.dumps(manifest).encode(), manifest["mediaType"])
