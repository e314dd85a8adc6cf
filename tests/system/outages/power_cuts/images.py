"""Builds images with random content, and uploads them to the lab's registry."""

import gzip
import hashlib
import json
import shutil
import tarfile
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.registry import REGISTRY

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


def push_image(registry, image):
    with tarfile.open(image.archive) as archive:
        (entry,) = json.load(archive.extractfile("manifest.json"))
        config = archive.extractfile(entry["Config"]).read()
        layer = gzip.compress(archive.extractfile(entry["Layers"][0]).read(), 1)
    registry.push(image.archive.stem, config=config, layer=layer)
