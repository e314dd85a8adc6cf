"""Derives the seccomp profile `RuntimeDefault` from podman's default profile.

Podman's profile is made for running containers inside containers, so it lets every process create user
namespaces and mount file systems. containerd's profile, which pods expect, does not. This module adds
containerd's restrictions (see its contrib/seccomp/seccomp_default.go).
"""

import errno
import json
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from edgekube.lib.filesystem.files import write_atomic

log = logging.getLogger(__name__)

PODMAN_PROFILE = Path("/usr/share/containers/seccomp.json")
RESTRICTED_PROFILE_NAME = "restricted-default-seccomp.json"
UNUSABLE = (
    f"containers with the seccomp profile RuntimeDefault cannot start, because {PODMAN_PROFILE} is "
    "unreadable or has an unknown format. Reinstall the package golang-github-containers-common"
)
_ADMIN = ("CAP_SYS_ADMIN",)
RESTRICTED_CALLS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys(("unshare", "setns", "mount", "umount", "umount2", "mount_setattr"), _ADMIN),
    **dict.fromkeys(("fsconfig", "fsmount", "fsopen", "fspick", "move_mount", "open_tree"), _ADMIN),
    **dict.fromkeys(("get_mempolicy", "set_mempolicy", "mbind"), ("CAP_SYS_NICE",)),
    "syslog": (*_ADMIN, "CAP_SYSLOG"),
    "reboot": ("CAP_SYS_BOOT",),
    "pidfd_getfd": ("CAP_SYS_PTRACE",),
    "keyctl": (),
    "pivot_root": (),
}
"""The system calls that podman always allows, each with the capabilities of which containerd requires one."""
NAMESPACE_FLAGS = (1 << 17, 1 << 25, 1 << 26, 1 << 27, 1 << 28, 1 << 29, 1 << 30)
"""The flags of clone(2) for a new mount, cgroup, UTS, IPC, user, PID and network namespace."""
BLOCKED_SOCKET_FAMILIES = (38, 40)
"""AF_ALG and AF_VSOCK.

On x86, socketcall(2) can still create these sockets, because a filter cannot read its arguments. containerd
and podman allow that call too. Docker blocked it, and reverted that because it broke 32-bit programs
(https://github.com/moby/moby/pull/52547). The ARM EABI and arm64 do not have the call.
"""
SOCKET_FAMILY_COUNT = 46
"""AF_MAX of Linux 6. Higher values get the profile's default error."""

Rule = dict[str, Any]


def restrict(profile: Mapping[str, Any]) -> dict[str, Any]:
    """Return podman's seccomp profile with containerd's restrictions. Raise ValueError if it is unknown."""
    if profile["defaultAction"] != "SCMP_ACT_ERRNO":
        raise ValueError("the profile does not deny system calls by default")
    added = list(_rules())
    replaced = {name for rule in added for name in rule["names"]}
    kept = [
        rule | {"names": names}
        for rule in profile["syscalls"]
        if (names := [name for name in msgspec.convert(rule["names"], list[str]) if name not in replaced])
    ]
    return {**profile, "syscalls": kept + added}


def write_default_profile(path: Path) -> None:
    """Write the restricted profile to a file.

    If podman's profile is unusable, no file is written. Only the containers that need the file then fail.

    Raises:
        OSError: The file cannot be written.
    """
    try:
        profile = restrict(json.loads(PODMAN_PROFILE.read_bytes()))
    except (OSError, ValueError, KeyError, TypeError, msgspec.ValidationError) as error:
        log.warning("%s (%s)", UNUSABLE, error)
        return
    write_atomic(path, json.dumps(profile).encode())


def _rules() -> Iterator[Rule]:
    for name, capabilities in RESTRICTED_CALLS.items():
        yield from (_allow(name, includes={"caps": [each]}) for each in capabilities)
        yield _deny(name, excludes={"caps": capabilities})
    with_admin = {"caps": _ADMIN}
    yield _allow("clone", includes=with_admin)
    yield _allow("clone", excludes=with_admin, args=_first_argument("MASKED_EQ", sum(NAMESPACE_FLAGS)))
    for flag in NAMESPACE_FLAGS:
        yield _deny("clone", excludes=with_admin, args=_first_argument("MASKED_EQ", flag, masked=flag))
    # A filter cannot read the flags of clone3. The default error ENOSYS makes the C library use clone.
    yield _allow("clone3", includes=with_admin)
    # The allowed families need an upper bound. A filter compares all 64 bits of the argument, but the kernel
    # uses only the lower 32. A rule can compare an argument only once, so the last families are listed.
    first = min(BLOCKED_SOCKET_FAMILIES)
    yield _allow("socket", args=_first_argument("LT", first))
    for family in range(first, SOCKET_FAMILY_COUNT):
        rule = _deny if family in BLOCKED_SOCKET_FAMILIES else _allow
        yield rule("socket", args=_first_argument("EQ", family))


def _allow(name: str, **conditions: object) -> Rule:
    return {"names": [name], "action": "SCMP_ACT_ALLOW", **conditions}


def _deny(name: str, **conditions: object) -> Rule:
    return {"names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EPERM, **conditions}


def _first_argument(operator: str, value: int, *, masked: int = 0) -> list[Rule]:
    """Return a test of the first argument. For MASKED_EQ, `value` is the mask and `masked` the result."""
    return [{"index": 0, "value": value, "valueTwo": masked, "op": f"SCMP_CMP_{operator}"}]
