"""Read and write the files that make up a cluster's identity.

These are the CAs, the key that signs service account tokens, and the cluster name. Nodes, pods and users
recognize any server that has these files as part of the same cluster.
"""

import re
from collections.abc import Mapping
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed

NAME = re.compile(r"tls/[a-z-]+-ca\.(crt|key)|tls/service-account\.key|cluster-name")
"""Matches the paths of the identity files, relative to the server's directory.

A server that has these files can reissue all other certificates.
"""


def read_identity_files(root: Path) -> dict[str, bytes]:
    """Read the files that identify the cluster, such as its CAs.

    Return their contents, keyed by their path relative to `root`.

    Raises:
        OSError: A file cannot be read.
    """
    names = (file.relative_to(root).as_posix() for file in (*root.glob("*"), *root.glob("tls/*")))
    return {name: (root / name).read_bytes() for name in names if NAME.fullmatch(name)}


def write_identity_files(root: Path, files: Mapping[str, bytes]) -> None:
    """Write the files that identify the cluster, such as its CAs, under `root`.

    Entries of `files` that are not on the fixed list of such files are ignored.

    Raises:
        OSError: A file cannot be written.
    """
    for name in filter(NAME.fullmatch, files):
        write_changed(root / name, files[name], mode=0o600 if name.endswith(".key") else 0o644)
