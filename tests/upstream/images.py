"""The images that the upstream tests ask for, made of programs of this machine: nothing is pulled."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from edgekube.lib import pki
from edgekube.runtime.image_archive import ArchiveEntry, write_archive

ENV = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
NET = ("bash", "curl", "dig", "getent", "ip", "iperf", "nc", "nslookup", "printenv", "ss", "wget")
PAGE = b"<html><body><h1>It works!</h1></body></html>\n"
WEB_ROOTS = {"httpd": "usr/local/apache2/htdocs", "nginx": "usr/share/nginx/html"}
DNS = ("bash", "dig", "getent", "hostname", "nslookup")
SHELLS = {
    "busybox": (),
    "jessie-dnsutils": DNS,
    "glibc-dns-testing": DNS,
    "ipc-utils": ("bash", "ipcmk", "ipcrm", "ipcs"),
}
"""Images that are a shell and these programs."""
ALONE = ("pause", "sample-apiserver", "regression-issue-74839")
"""Images that are one program."""
Image = tuple[dict[str, ArchiveEntry], dict[str, Any]]
"""Files and configuration."""


def build(names: Iterable[str], folder: Path, *, program: Callable[[str], Path]) -> list[Path]:
    """Write stand-ins for those of the images that have one into `folder`; `program` finds Kubernetes' test programs."""
    folder.mkdir(parents=True, exist_ok=True)
    archives = []
    for name in sorted(set(names)):
        # Tests count on those not being there.
        image = None if "authenticated" in name else _image(name, lambda one: _program(program(one)))
        if image is not None:
            archives.append(folder / f"{re.sub('[/:]', '_', name)}.tar")
            # Two tags are two images: tests see an update by the image's id.
            files = image[0] | {"version": ArchiveEntry(name.encode())}
            write_archive(archives[-1], name, files=files, env=ENV, **image[1])
    return archives


def _image(name: str, program: Callable[[str], ArchiveEntry]) -> Image | None:
    short = name.rpartition("/")[2].partition(":")[0]
    if short in SHELLS:
        return _tools(SHELLS[short]), {"command": ["sh"]}
    if short in ALONE:
        return {short: program(short)}, {"entrypoint": [f"/{short}"]}
    if home := WEB_ROOTS.get(short):
        # busybox' server takes no notice of SIGTERM: each pod would need its whole grace period.
        config = {"command": ["httpd", "-f", "-p", "80", "-h", f"/{home}"], "stop_signal": "SIGKILL"}
        return _tools(("bash", "printenv")) | {f"{home}/index.html": ArchiveEntry(PAGE)}, config
    match short:
        case "agnhost":
            return _agnhost(program("agnhost")), {"entrypoint": ["/agnhost"], "command": ["pause"]}
        case "nautilus" | "kitten":
            files = {
                "agnhost": program("agnhost"),
                "data.json": ArchiveEntry(f'{{\n  "image": "{short}.jpg"\n}}\n'.encode()),
            }
            return _tools(()) | files, {"entrypoint": ["/agnhost"], "command": ["test-webserver"]}
        case "nonewprivs":
            return _tools(()) | {"usr/local/bin/nnp": ArchiveEntry(program("nnp").data, 0o4755)}, {
                "command": ["nnp"]
            }
        case "nonroot":
            return _tools(()), {"command": ["sh"], "user": "1234"}
        case "etcd":
            return _tools(("etcd",)) | {"usr/local/bin/etcd": ArchiveEntry(link="/usr/bin/etcd")}, {
                "command": ["etcd"]
            }
    return None


def _agnhost(program: ArchiveEntry) -> dict[str, ArchiveEntry]:
    now, files = datetime.now(UTC), _tools(NET)
    pair = pki.issue(pki.new_authority("ca", now), pki.Subject(name="localhost", hosts=("localhost",)), now)
    groups = b"user-defined-in-image:x:1000:\ngroup-defined-in-image:x:50000:user-defined-in-image\n"
    return files | {
        "agnhost": program, "agnhost-2": ArchiveEntry(link="agnhost"), "uploads": ArchiveEntry(mode=0o777),
        "localhost.crt": ArchiveEntry(pair.certificate), "localhost.key": ArchiveEntry(pair.key),
        "etc/passwd": ArchiveEntry(files["etc/passwd"].data + b"user-defined-in-image:x:1000:1000::/:/bin/sh\n"),
        "etc/group": ArchiveEntry(files["etc/group"].data + groups),
    }  # fmt: skip


def _tools(names: Iterable[str]) -> dict[str, ArchiveEntry]:
    """Return busybox with all its applets, and these programs with their libraries, as a root file system."""
    busybox = Path(shutil.which("busybox") or "/bin/busybox")
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    tree = {f"bin/{name}": ArchiveEntry(link="busybox", mode=0o777) for name in applets}
    tree |= {
        "bin/busybox": _program(busybox), "tmp": ArchiveEntry(mode=0o1777), "etc/nsswitch.conf": ArchiveEntry(b"hosts: files dns\n"),
        "etc/passwd": ArchiveEntry(b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"),
        "etc/group": ArchiveEntry(b"root:x:0:\nnogroup:x:65534:\n"), "usr/bin/env": ArchiveEntry(link="/bin/busybox"),
    }  # fmt: skip
    for name in names:
        found = shutil.which(name)
        assert found, f"{name} is missing"
        program = Path(os.path.realpath(found))
        tree.pop(f"bin/{name}", None)
        tree[f"usr/bin/{name}"] = _program(program)
        tree |= {str(library).lstrip("/"): _program(library) for library in _libraries(program)}
    if "usr/bin/bash" in tree:
        # busybox' own shell would call its applets, whatever PATH says.
        tree["bin/sh"] = ArchiveEntry(link="/usr/bin/bash", mode=0o777)
    return tree


def _program(path: Path) -> ArchiveEntry:
    return ArchiveEntry(path.read_bytes(), 0o755)


def _libraries(program: Path) -> Iterator[Path]:
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    return (Path(word) for word in listed.split() if word.startswith("/"))
