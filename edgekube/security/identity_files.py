"""The files by which boards, pods and people recognize a cluster: its CAs, the key of account tokens, its name."""

import re
from collections.abc import Mapping
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed

NAME = re.compile(r"tls/[a-z-]+-ca\.(crt|key)|tls/service-account\.key|cluster-name")
"""Below the server's directory. All other certificates are issued anew by a server that has these."""


def read_identity_files(root: Path) -> dict[str, bytes]:
    """Return their contents by relative path; raises OSError."""
    names = (file.relative_to(root).as_posix() for file in (*root.glob("*"), *root.glob("tls/*")))
    return {name: (root / name).read_bytes() for name in names if NAME.fullmatch(name)}


def write_identity_files(root: Path, files: Mapping[str, bytes]) -> None:
    """Write them, and no file of another name; raises OSError."""
    for name in filter(NAME.fullmatch, files):
        write_changed(root / name, files[name], mode=0o600 if name.endswith(".key") else 0o644)
