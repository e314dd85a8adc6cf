"""Reads the settings of a container's process from the config.json in its OCI bundle."""

from pathlib import Path

import msgspec

from edgekube.host.runtime.base import (
    ContainerNotFound,
    ContainerRuntimeError,
    ProcessUser,
    RuntimeUnavailable,
)
from edgekube.lib.json_types import JsonObject

MAX_GROUPS = 256
"""The maximum number of groups to report. A limit is needed because the image controls the number."""
CAPABILITY_SETS = ("bounding", "effective", "permitted")


class _User(msgspec.Struct, rename="camel"):
    uid: int
    gid: int
    additional_gids: tuple[int, ...] = ()


class _Process(msgspec.Struct):
    user: _User
    capabilities: dict[str, list[str]]
    env: list[str]


def read_process(root: Path, container: str) -> JsonObject:
    """Return the `process` section without ambient or inheritable capabilities. `root` is podman's `--root`.

    Raises:
        ContainerNotFound: The container has no config.json.
        RuntimeUnavailable: The format is unknown. The OCI runtime would take a missing user for root.
    """
    file = root / "overlay-containers" / container / "userdata" / "config.json"
    try:
        process: JsonObject = msgspec.json.decode(file.read_bytes())["process"]
        sets = msgspec.convert(process, _Process).capabilities
    except FileNotFoundError as error:
        raise ContainerNotFound(f"the container's configuration {file} does not exist") from error
    except (OSError, msgspec.DecodeError, KeyError, TypeError) as error:
        raise RuntimeUnavailable(f"{file} is unreadable or has an unknown format: {error}") from error
    return process | {"capabilities": {name: sets.get(name, []) for name in CAPABILITY_SETS}}


def read_user(root: Path, container: str) -> ProcessUser | None:
    """Return the numeric user and groups of a container's process, or None if they are unknown."""
    try:
        user = msgspec.convert(read_process(root, container)["user"], _User)
    except ContainerRuntimeError:
        return None
    return ProcessUser(user.uid, user.gid, tuple(sorted(user.additional_gids[:MAX_GROUPS])))
