"""Read the certificates of the CAs that a server used before its CA rotations.

A former CA is never trusted again. Its certificate only shows that a join token, a snapshot or a node belongs
to this cluster. The agent imports this module, so it must not import `cryptography`.
"""

import hashlib
import re
from pathlib import Path

from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored, without_checksum
from edgekube.lib.net.tls import certificate_der

CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]+-----END CERTIFICATE-----\n")


def is_certificate_list(data: bytes) -> bool:
    """Return whether `data` consists of one or more PEM certificates and nothing else."""
    return bool(data) and b"".join(CERTIFICATE.findall(data)) == data


def history_file(ca_file: Path) -> Path:
    """Return the file that lists a CA and its predecessors, newest first."""
    return ca_file.with_stem(f"{ca_file.stem}-history")


def authorities(ca_file: Path) -> list[bytes]:
    """Return the PEM certificate in `ca_file` and then its predecessors, newest first.

    The result is empty if `ca_file` is unreadable.
    """
    current = _read(ca_file)[:1]
    history = _read(history_file(ca_file))
    # The history can be ahead of the CA after a power cut, and unrelated to it after a restore.
    return history[history.index(current[0]) :] if current and current[0] in history else current


def authority_hashes(file: Path) -> list[str]:
    """Return the hashes of the certificates in a CA file or its history, in the form that join tokens use.

    The result is empty if the file is unreadable.
    """
    return [hashlib.sha256(certificate_der(each)).hexdigest() for each in _read(file)]


def cross_certificates(ca_file: Path) -> bytes:
    """Return the PEM chain with which every predecessor of a CA verifies that CA's certificates."""
    rotations = len(authorities(ca_file)) - 1
    return b"".join(_read(ca_file.with_stem(f"{ca_file.stem}-chain"))[-rotations:]) if rotations > 0 else b""


def _read(file: Path) -> list[bytes]:
    try:
        return CERTIFICATE.findall(read_mirrored(file, _is_intact))
    except (OSError, DamagedFile):
        return []


def _is_intact(content: bytes) -> bool:
    # A node's files end with a checksum, and a server's do not.
    return is_certificate_list(without_checksum(content) or content)
