"""A registry that serves any image, and a way to pull from it with real podman."""

import asyncio
import gzip
import json
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.lib.net.http1 import HttpError, ServerConnection
from edgekube.lib.oci.manifests import CONFIG_TYPE, LAYER_TYPE, MANIFEST_TYPE
from tests.support.layered_images import configuration, digest


def compress(layer):
    return gzip.compress(layer, mtime=0)


class Registry:
    """A registry that checks nothing. A document that is None exists only for HEAD requests."""

    def __init__(self, port):
        self.port = port
        self.documents = {"/v2/": b""}
        self.downloads = []

    def add(self, repository, layers, *, claimed=(), layer_fields=None, **fields):
        """Add an image whose configuration lists the layers `claimed`, and return its name."""

        def blob(data, media_type):
            self.documents[f"/v2/{repository}/blobs/{digest(data)}"] = data
            return {"mediaType": media_type, "digest": digest(data), "size": len(data)}

        manifest = {
            "schemaVersion": 2,
            "config": blob(configuration({digest(each): each for each in claimed or layers}), CONFIG_TYPE),
            "layers": [blob(compress(each), f"{LAYER_TYPE}+gzip") | (layer_fields or {}) for each in layers],
        }
        self.documents[f"/v2/{repository}/manifests/1"] = json.dumps(manifest | fields).encode()
        return f"127.0.0.1:{self.port}/{repository}:1"

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError, HttpError):
            connection = ServerConnection(reader, writer)
            request = await connection.read_request()
            headers = {"Content-Type": MANIFEST_TYPE, "Connection": "close"}
            if request.method == "HEAD":
                await connection.respond(200 if request.target in self.documents else 404, headers)
            else:
                self.downloads.append(request.target)
                body = self.documents.get(request.target)
                await connection.respond(404 if body is None else 200, headers, body or b"")


def path_of(repository, layer):
    return f"/v2/{repository}/blobs/{digest(compress(layer))}"


def run_with_registries(machine, test):
    """Call a test with the machine's images, an honest registry and a hostile one. Then remove all images."""

    async def main():
        runtime = open_runtime(machine.service.url, pulls=PullOptions(service=machine.service))
        registries = (Registry(5000), Registry(5001))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(runtime.close)
            stack.push_async_callback(runtime.images.remove_partial_downloads)
            for each in registries:
                await stack.enter_async_context(
                    await asyncio.start_server(each.serve, "127.0.0.1", each.port)
                )
            await test(runtime.images, *registries)

    try:
        run_inside(Path(f"/proc/{machine.pid1}/ns/net"), lambda: asyncio.run(main()))
    finally:
        machine.podman("rmi", "--all", "--force")
