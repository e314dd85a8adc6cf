"""Writes image archives with several layers, and versions of an image that differ only a little."""

import hashlib
import io
import json
import tarfile
import tempfile
from pathlib import Path
from random import Random

from edgekube.lib.architecture import goarch
from edgekube.lib.oci.image_layout import build_layout

DATA_BYTES = 1 << 20


def digest(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def tar(files):
    """Return a tar file with these executable files. A value that is a string is the target of a link."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.mode = 0o755
            if isinstance(content, str):
                member.type = tarfile.SYMTYPE
                member.linkname = content
                archive.addfile(member)
            else:
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def configuration(layers, *, platform="", command=()):
    """Return the encoded configuration of an image. `layers` has each tar file, keyed by its instruction."""
    system, architecture, *variant = (platform or f"linux/{goarch()}").split("/")
    document = {
        "os": system,
        "architecture": architecture,
        "config": {"Cmd": command, "Env": ["PATH=/opt/app/bin:/usr/bin:/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [digest(layer) for layer in layers.values()]},
        "history": [{"created_by": instruction} for instruction in layers],
    }
    return json.dumps(document | ({"variant": variant[0]} if variant else {})).encode()


def write_image(path, name, layers, **settings):
    """Write a docker-archive, and return the image's ID. The other arguments are those of `configuration`."""
    config = configuration(layers, **settings)
    files = {f"{digest(data)[7:]}.tar": data for data in layers.values()}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": list(files)}]
    path.write_bytes(tar(files | {"config.json": config, "manifest.json": json.dumps(manifest).encode()}))
    return digest(config)[7:]


def data_of(version, *, size=DATA_BYTES, seed=0):
    """Return incompressible data. All versions with the same seed differ only in a few bytes."""
    data = Random(seed).randbytes(size)
    return data[: size // 2] + b"version %d" % version * version + data[size // 2 :]


def busybox_layer(busybox=Path("/bin/busybox")):
    links = {f"bin/{name}": "busybox" for name in ("sh", "sleep", "sha256sum")}
    return tar({"bin/busybox": busybox.read_bytes()} | links)


def layout_of(folder, image, layers):
    """Return an image in the form in which it is pushed."""
    folder = Path(tempfile.mkdtemp(dir=folder))
    write_image(folder / "image.tar", image, layers)
    return build_layout([folder / "image.tar"], folder, image=image)
