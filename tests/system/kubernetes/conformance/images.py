"""Builds stand-ins for the images that the upstream tests use, from programs on this machine.

No image is pulled from a registry.
"""

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib import pki

ENV = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
NETWORK_TOOLS = ("bash", "curl", "dig", "getent", "ip", "iperf", "nc", "nslookup", "ss", "wget")
PAGE = b"<html><body><h1>It works!</h1></body></html>\n"
WEB_ROOTS = {"httpd": "usr/local/apache2/htdocs", "nginx": "usr/share/nginx/html"}
DNS_TOOLS = ("bash", "dig", "getent", "hostname", "nslookup")
SHELL_IMAGES = {
    "busybox": (),
    "jessie-dnsutils": DNS_TOOLS,
    "glibc-dns-testing": DNS_TOOLS,
    "debian-iptables": ("conntrack",),
    "distroless-iptables": ("conntrack",),
    "ipc-utils": ("bash", "ipcmk", "ipcrm", "ipcs"),
}
"""The images that consist of a shell, each with the additional programs that it needs."""
SINGLE_PROGRAM_IMAGES = ("pause", "sample-apiserver", "regression-issue-74839")
"""The images that consist of a single program."""
Image = tuple[dict[str, ArchiveEntry], dict[str, Any]]
"""The files of an image, and its configuration."""


def build(names: Iterable[str], folder: Path, *, program: Callable[[str], Path]) -> list[Path]:
    """Write an archive for each image that has a stand-in, and return the paths of the archives.

    Args:
        names: The image names, with tags.
        folder: The folder for the archives.
        program: Returns the path of busybox or of a Kubernetes test program, given its name.
    """
    folder.mkdir(parents=True, exist_ok=True)
    archives = []
    for name in sorted(set(names)):
        # The upstream tests rely on these images being absent.
        image = None if "authenticated" in name else _image(name, program)
        if image is not None:
            archives.append(folder / f"{re.sub('[/:]', '_', name)}.tar")
            # Make each tag a distinct image, because the tests detect an update by the image ID.
            files = image[0] | {"version": ArchiveEntry(name.encode())}
            write_archive(archives[-1], name, files=files, env=ENV, **image[1])
    return archives


def _image(name: str, find: Callable[[str], Path]) -> Image | None:
    def program(one: str) -> ArchiveEntry:
        return _program(find(one))

    def tools(*names: str) -> dict[str, ArchiveEntry]:
        return _tools(find("busybox"), names)

    short = name.rpartition("/")[2].partition(":")[0]
    if short in SHELL_IMAGES:
        return tools(*SHELL_IMAGES[short]), {"command": ["sh"]}
    if short in SINGLE_PROGRAM_IMAGES:
        return {short: program(short)}, {"entrypoint": [f"/{short}"]}
    if home := WEB_ROOTS.get(short):
        # The busybox web server ignores SIGTERM, so each pod would otherwise use its whole grace period.
        config = {"command": ["httpd", "-f", "-p", "80", "-h", f"/{home}"], "stop_signal": "SIGKILL"}
        return tools("bash") | {f"{home}/index.html": ArchiveEntry(PAGE)}, config
    match short:
        case "agnhost":
            files = _agnhost(program("agnhost"), tools(*NETWORK_TOOLS)) | _registry(program("pause"))
            return files, {"entrypoint": ["/agnhost"], "command": ["pause"]}
        case "nautilus" | "kitten":
            files = {
                "agnhost": program("agnhost"),
                "etc/os-release": ArchiveEntry(b'NAME="A stand-in for Alpine Linux"\n'),
                "data.json": ArchiveEntry(f'{{\n  "image": "{short}.jpg"\n}}\n'.encode()),
            }
            return tools() | files, {"entrypoint": ["/agnhost"], "command": ["test-webserver"]}
        case "nonewprivs":
            return tools() | {"usr/local/bin/nnp": ArchiveEntry(program("nnp").data, 0o4755)}, {
                "command": ["nnp"]
            }
        case "nonroot":
            return tools(), {"command": ["sh"], "user": "1234"}
        case "etcd":
            return tools("etcd") | {"usr/local/bin/etcd": ArchiveEntry(link="/usr/bin/etcd")}, {
                "command": ["etcd"]
            }
    return None


def _agnhost(program: ArchiveEntry, files: dict[str, ArchiveEntry]) -> dict[str, ArchiveEntry]:
    now = datetime.now(UTC)
    pair = pki.issue(pki.new_authority("ca", now), pki.Subject(name="localhost", hosts=("localhost",)), now)
    groups = b"user-defined-in-image:x:1000:\ngroup-defined-in-image:x:50000:user-defined-in-image\n"
    return files | {
        "agnhost": program,
        "agnhost-2": ArchiveEntry(link="agnhost"),
        "uploads": ArchiveEntry(mode=0o777),
        "coredns": ArchiveEntry(b'#!/bin/sh\nexec /agnhost coredns "$@"\n', 0o755),
        "localhost.crt": ArchiveEntry(pair.certificate),
        "localhost.key": ArchiveEntry(pair.key),
        "etc/passwd": ArchiveEntry(
            files["etc/passwd"].data + b"user-defined-in-image:x:1000:1000::/:/bin/sh\n"
        ),
        "etc/group": ArchiveEntry(files["etc/group"].data + groups),
    }


def _registry(pause: ArchiveEntry) -> dict[str, ArchiveEntry]:
    """Return the files that `agnhost fake-registry-server` serves for the image pause:testing.

    The layout follows the OCI image specification.
    """
    files = {}

    def add(folder: str, kind: str, data: bytes) -> dict[str, Any]:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        files[f"var/registry/pause/{folder}/{digest}"] = ArchiveEntry(data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

    archive = io.BytesIO()
    member = tarfile.TarInfo("pause")
    member.size = len(pause.data)
    member.mode = pause.mode
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(member, io.BytesIO(pause.data))
    layer = add("blobs", "layer.v1.tar", archive.getvalue())
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/pause"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "layers": [layer],
        "config": add("blobs", "config.v1+json", json.dumps(config).encode()),
    }
    digest = add("manifests", "manifest.v1+json", json.dumps(manifest).encode())["digest"]
    return files | {"var/registry/pause/manifests/testing": ArchiveEntry(digest.encode())}


def _tools(busybox: Path, names: Iterable[str]) -> dict[str, ArchiveEntry]:
    """Return a root file system with busybox, its applets, and the named programs and libraries."""
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    tree = {f"bin/{name}": ArchiveEntry(link="busybox", mode=0o777) for name in applets}
    # The tests use the paths that programs have in Alpine, Debian or the busybox image.
    tree |= {folder: ArchiveEntry(link="/bin", mode=0o777) for folder in ("sbin", "usr/bin", "usr/sbin")}
    tree |= {
        "bin/busybox": _program(busybox),
        "tmp": ArchiveEntry(mode=0o1777),
        "etc/nsswitch.conf": ArchiveEntry(b"hosts: files dns\n"),
        "etc/passwd": ArchiveEntry(b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"),
        "etc/group": ArchiveEntry(b"root:x:0:\nnogroup:x:65534:\n"),
        "var/tmp": ArchiveEntry(mode=0o1777),
    }
    for name in names:
        found = shutil.which(name) or shutil.which(name, path=ENV["PATH"])
        assert found, f"{name} is not installed"
        program = Path(os.path.realpath(found))
        tree[f"bin/{name}"] = _program(program)
        tree |= {str(library).lstrip("/"): _program(library) for library in _libraries(program)}
    return tree


def _program(path: Path) -> ArchiveEntry:
    return ArchiveEntry(path.read_bytes(), 0o755)


def _libraries(program: Path) -> Iterator[Path]:
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    return (Path(word) for word in listed.split() if word.startswith("/"))
