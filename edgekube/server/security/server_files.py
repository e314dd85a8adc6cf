"""List and repair the server's files that cannot be derived from anything else.

Each of these files has a second copy with a checksum (see `edgekube.lib.filesystem.checked`). The server
repairs them before it starts, so other code and other programs can read them directly.

The server's remaining files are derived. `credentials` reissues leaf certificates and kubeconfigs, and the
broker's configuration, access list and revocation list are written at each start.
"""

import json
import re
import secrets
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from edgekube.apiserver.store.encryption import KEY_BYTES
from edgekube.config.cluster_name import is_valid_name
from edgekube.config.joining.authority_history import is_certificate_list
from edgekube.config.joining.join_tokens import PATTERN
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import DamagedFile, Validator, read_mirrored, write_mirrored
from edgekube.lib.problems import Problems
from edgekube.server.security.secrets_encryption import decode_configuration

REPLICA_AUTHORITIES = ("peer", "etcd")
"""The CAs that exist only in a multi-server control plane.

etcd does not use the peer CA, because a peer certificate can request all keys of the cluster.
"""
AUTHORITIES = ("server", "client", "broker", "front-proxy", "dashboard", *REPLICA_AUTHORITIES)
SERVICE_ACCOUNT_KEY = "tls/service-account.key"
HISTORY_FILES = ("tls/server-ca-history.crt", "tls/server-ca-chain.crt", "tls/broker-ca-history.crt")
"""The certificates of former CAs (see `config.joining.authority_history`). A rotation creates them."""
IDENTITY_FILES: Mapping[str, Validator] = {
    **{f"tls/{name}-ca.crt": lambda pem: pki.is_intact_certificate(pem, pem) for name in AUTHORITIES},
    **{f"tls/{name}-ca.key": pki.is_intact_key for name in AUTHORITIES},
    SERVICE_ACCOUNT_KEY: pki.is_intact_key,
    "cluster-name": is_valid_name,
    **dict.fromkeys(HISTORY_FILES, is_certificate_list),
}
"""The files by which nodes, pods and users recognize the cluster, relative to the server's directory."""
ENCRYPTION_CONFIG = "encryption-config.json"
BACKUP_KEY = "backup.key"
ROTATION = "rotation.json"
SUCCESSION = "succession.json"
SECRET_FILES: Mapping[str, Callable[[], bytes]] = {
    SERVICE_ACCOUNT_KEY: pki.new_key,
    "admin-token": lambda: secrets.token_urlsafe(32).encode(),
    BACKUP_KEY: lambda: secrets.token_hex(KEY_BYTES).encode() + b"\n",
}
"""The secrets apart from CAs that a CA rotation replaces, with the function that creates each one."""
ROTATED_FILES = (*(f"tls/{name}-ca.{part}" for name in AUTHORITIES for part in ("key", "crt")), *SECRET_FILES)
CONSTANT_FILES: Mapping[str, Validator] = {
    **IDENTITY_FILES,
    BACKUP_KEY: lambda data: re.fullmatch(rb"\s*[0-9a-fA-F]{64}\s*", data),
    "admin-token": re.compile(rb"[\w-]{43}\s*").fullmatch,
    "node-token": lambda data: PATTERN.fullmatch(data.decode().strip()),
}
"""The files that a server changes only while it starts."""
REVOCATION_FILES: Mapping[str, Validator] = {
    "mosquitto/boards.json": json.loads,
    "mosquitto/deleted-nodes.json": lambda data: isinstance(json.loads(data), dict),
    "mosquitto/deleted-nodes.regranted": lambda data: isinstance(json.loads(data), dict),
    "mosquitto/spent-tokens.json": lambda data: isinstance(json.loads(data), dict),
    "mosquitto/removed-users.json": lambda data: isinstance(json.loads(data), dict),
    "mosquitto/replaced-keys.json": lambda data: isinstance(json.loads(data), dict),
    "mosquitto/deleted-nodes.next": bytes.decode,
    "mosquitto/spent-tokens.next": bytes.decode,
}
FILES: Mapping[str, Validator] = {
    **CONSTANT_FILES,
    **REVOCATION_FILES,
    ENCRYPTION_CONFIG: decode_configuration,
    "member.json": json.loads,
    ROTATION: json.loads,
    SUCCESSION: json.loads,
}


def read_file(root: Path, name: str) -> bytes:
    """Return the content of one of FILES in the server's directory `root`.

    Raises:
        DamagedFile: The file and its second copy are both unusable.
        OSError: The file does not exist or may not be read.
    """
    return read_mirrored(root / name, FILES[name])


def write_file(root: Path, name: str, data: bytes) -> list[Path]:
    """Write one of FILES and its second copy, and return those that did not hold `data` yet."""
    is_public = name.endswith(".crt") or name == "cluster-name"
    return write_mirrored(
        root / name, data, mode=0o644 if is_public else 0o600, erase=name in {ENCRYPTION_CONFIG, ROTATION}
    )


def repair_files(root: Path, names: Iterable[str], *, problems: Problems) -> list[str]:
    """Repair each of the named FILES from its second copy, or the copy from the file.

    Returns:
        The names of the files that are damaged beyond repair. A file of which nothing exists is not listed.

    Raises:
        OSError: A repaired file cannot be written.
    """
    damaged = []
    for name in names:
        try:
            data = read_file(root, name)
        except FileNotFoundError:
            continue
        except DamagedFile:
            damaged.append(name)
            continue
        for path in write_file(root, name, data):
            problems.repaired(
                "FileRepaired", f"{path} was missing or changed, and was repaired from its other copy"
            )
    return damaged


def read_identity_files(root: Path) -> dict[str, bytes]:
    """Return the contents of the usable IDENTITY_FILES under `root`, by name."""
    return read_files(root, IDENTITY_FILES)


def read_files(root: Path, names: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of the named FILES under `root`, except those that are missing or damaged."""
    files = {}
    for name in names:
        with suppress(FileNotFoundError, DamagedFile):
            files[name] = read_file(root, name)
    return files


def write_identity_files(root: Path, files: Mapping[str, bytes]) -> None:
    """Write those entries of `files` that are IDENTITY_FILES under `root`. Raise OSError on failure."""
    for name in IDENTITY_FILES:
        if name in files:
            write_file(root, name, files[name])
