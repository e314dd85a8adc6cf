"""A registry that serves the images of the tests. A node would never pull an image that it has imported.

It follows the OCI distribution specification. Usage:

    python mirror.py ADDRESS ARCHIVE...
"""

import hashlib
import json
import sys
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

PORT = 5000
MEDIA = "application/vnd.oci.image"


@dataclass(frozen=True, slots=True)
class Blob:
    """A file inside an image archive."""

    archive: Path
    name: str

    def read(self) -> bytes:
        """Read the file from the archive."""
        with tarfile.open(self.archive) as files:
            return files.extractfile(self.name).read()


def contents(archives: Iterable[Path]) -> dict[str, Blob | bytes]:
    """Return the blobs and manifests of the archives, keyed by URL path without the registry name."""
    found: dict[str, Blob | bytes] = {}
    for archive in archives:
        for image in json.loads(Blob(archive, "manifest.json").read()):
            config, *layers = blobs = [Blob(archive, name) for name in (image["Config"], *image["Layers"])]
            descriptors = [
                _describe(config, "config.v1+json"),
                *(_describe(one, "layer.v1.tar") for one in layers),
            ]
            manifest = json.dumps(
                {
                    "schemaVersion": 2,
                    "mediaType": f"{MEDIA}.manifest.v1+json",
                    "config": descriptors[0],
                    "layers": descriptors[1:],
                }
            ).encode()
            for name in image["RepoTags"]:
                path, _, tag = name.partition("/")[2].rpartition(":")
                found |= {f"/v2/{path}/manifests/{one}": manifest for one in (tag, _digest(manifest))}
                found |= {
                    f"/v2/{path}/blobs/{descriptor['digest']}": blob
                    for descriptor, blob in zip(descriptors, blobs, strict=True)
                }
    return found


def server(address: tuple[str, int], found: Mapping[str, Blob | bytes]) -> ThreadingHTTPServer:
    """Return a listening HTTP server for the blobs and manifests that `contents` returned."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]  # The query `ns` names the original registry.
            item = b"{}" if path == "/v2/" else found.get(path, b"")
            body = item.read() if isinstance(item, Blob) else item
            self.send_response(200 if body else 404)
            self.send_header(
                "Content-Type",
                f"{MEDIA}.manifest.v1+json" if "/manifests/" in path else "application/octet-stream",
            )
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET  # noqa: N815 - http.server requires this name

    return ThreadingHTTPServer(address, Handler)


def _describe(blob: Blob, kind: str) -> dict[str, Any]:
    data = blob.read()
    return {"mediaType": f"{MEDIA}.{kind}", "digest": _digest(data), "size": len(data)}


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


if __name__ == "__main__":
    listening = server((sys.argv[1], PORT), contents(map(Path, sys.argv[2:])))
    print("ready", flush=True)
    listening.serve_forever()
