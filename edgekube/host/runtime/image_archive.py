"""Builds container image archives from plain files.

The format is that of `docker save`, a tar file with manifest.json, the image configuration and one layer. It
contains no real timestamps or file owners, so the same input always produces the same bytes and the same
image ID.

See https://github.com/moby/docker-image-spec/blob/main/v1.2.md.
"""

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import write_atomic

PASSWD = b"root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n"
GROUP = b"root:x:0:\nnobody:x:65534:\n"


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """An entry in an image: a file if `data` is set, a symlink if `link` is set, else a directory."""

    data: bytes | None = None
    mode: int = 0o644
    link: str = ""


def write_archive(  # noqa: PLR0913 - one argument per image setting
    path: Path,
    name: str,
    *,
    binary: Path | None = None,
    applets: Sequence[str] = (),
    files: Mapping[str, ArchiveEntry | bytes] | None = None,
    command: Sequence[str] = (),
    entrypoint: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
    user: str = "",
    stop_signal: str = "",
    volumes: Sequence[str] = (),
    architecture: str = "amd64",
) -> str:
    """Write an image archive and return the image ID in hexadecimal.

    Args:
        path: The archive file to write.
        name: The image name, including its tag.
        binary: A statically linked busybox to install in /bin.
        applets: The busybox applets that get a symbolic link in /bin.
        files: Additional files, keyed by their path without the leading slash.
        volumes: The paths that the image declares as volumes.
        architecture: A GOARCH value.
    """
    tree = _busybox(binary, applets) if binary else {}
    tree |= {
        target: entry if isinstance(entry, ArchiveEntry) else ArchiveEntry(entry)
        for target, entry in (files or {}).items()
    }
    config = {
        "Cmd": list(command),
        "Entrypoint": list(entrypoint),
        "Env": [f"{key}={value}" for key, value in sorted(({"PATH": "/bin"} | dict(env or {})).items())],
        "User": user,
        "StopSignal": stop_signal,
        "Volumes": {path: {} for path in volumes},
    }
    layer = _tar(tree)
    layer_id = hashlib.sha256(layer).hexdigest()
    image = {
        "architecture": architecture,
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": {key: value for key, value in config.items() if value},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_id}"]},
        "history": [{"created": "1970-01-01T00:00:00Z", "created_by": "edgekube"}],
    }
    encoded = json.dumps(image, sort_keys=True).encode()
    image_id = hashlib.sha256(encoded).hexdigest()
    manifest = [{"Config": f"{image_id}.json", "RepoTags": [name], "Layers": [f"{layer_id}.tar"]}]
    content = {
        f"{image_id}.json": ArchiveEntry(encoded),
        f"{layer_id}.tar": ArchiveEntry(layer),
        "manifest.json": ArchiveEntry(json.dumps(manifest).encode()),
    }
    write_atomic(path, _tar(content), mode=0o644)
    return image_id


def _busybox(binary: Path, applets: Sequence[str]) -> dict[str, ArchiveEntry]:
    tree = {
        "bin/busybox": ArchiveEntry(binary.read_bytes(), 0o755),
        "tmp": ArchiveEntry(mode=0o1777),
        "etc/passwd": ArchiveEntry(PASSWD),
        "etc/group": ArchiveEntry(GROUP),
    }
    return tree | {f"bin/{applet}": ArchiveEntry(link="busybox", mode=0o777) for applet in applets}


def _tar(tree: Mapping[str, ArchiveEntry]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path, entry in sorted(tree.items()):
            info = tarfile.TarInfo(path)
            info.mode = entry.mode
            if entry.link:
                info.type = tarfile.SYMTYPE
                info.linkname = entry.link
                tar.addfile(info)
            elif entry.data is None:
                info.type = tarfile.DIRTYPE
                tar.addfile(info)
            else:
                info.size = len(entry.data)
                tar.addfile(info, io.BytesIO(entry.data))
    return buffer.getvalue()
