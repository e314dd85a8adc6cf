"""Tests that the RuntimeDefault seccomp profile blocks what containerd's profile blocks."""

import errno
import platform
from pathlib import Path

import pytest

from edgekube.host.runtime.spec import ContainerSecurityContext, Mount
from tests.support.runtime.podman_node import node

__all__ = ["node"]

pytestmark = pytest.mark.root

SYSTEM_CALLS = {"x86_64": (56, 250, 41), "aarch64": (220, 219, 198)}
"""The numbers of clone, keyctl and socket."""
PROBE = """
import ctypes, os, signal, socket, sys
libc = ctypes.CDLL(None, use_errno=True)
CLONE, KEYCTL, SOCKET = map(int, sys.argv[1:])
CLONE3 = 435
CLONE_NEWUSER = 0x10000000

def show(name, result):
    print(name, ctypes.get_errno() if result < 0 else 0, flush=True)

def clone(flags):
    return libc.syscall(CLONE, flags | signal.SIGCHLD, 0, 0, 0, 0) or os._exit(0)

show("fork", clone(0))
show("inet", libc.socket(socket.AF_INET, socket.SOCK_STREAM, 0))
show("clone", clone(CLONE_NEWUSER))
show("clone3", libc.syscall(CLONE3, 0, 0))
show("keyctl", libc.syscall(KEYCTL, -1, 0, 0, 0, 0))
show("vsock", libc.socket(socket.AF_VSOCK, socket.SOCK_STREAM, 0))
# The kernel ignores the upper 32 bits of the family.
show("wide-inet", libc.syscall(SOCKET, ctypes.c_ulong(1 << 32 | socket.AF_INET), socket.SOCK_STREAM, 0))
show("wide-vsock", libc.syscall(SOCKET, ctypes.c_ulong(1 << 32 | socket.AF_VSOCK), socket.SOCK_STREAM, 0))
show("unshare", libc.unshare(CLONE_NEWUSER))
"""


@pytest.mark.skipif(platform.machine() not in SYSTEM_CALLS, reason="the system call numbers are unknown")
@pytest.mark.attack("pod", "creates a user namespace despite the RuntimeDefault seccomp profile")
async def test_runtime_default_profile_blocks_new_namespaces_without_cap_sys_admin(node):
    folders = [each for each in ("/usr", "/lib", "/lib64") if Path(each).exists()]
    mounts = tuple(Mount(source=each, target=each, read_only=True) for each in folders)
    command = ("/usr/bin/python3", "-c", PROBE, *map(str, SYSTEM_CALLS[platform.machine()]))

    async def errors(**security):
        _, log = await node.run_to_exit(
            *command, mounts=mounts, security=ContainerSecurityContext(**security)
        )
        return {name: int(code) for name, code in map(str.split, log.splitlines())}

    blocked = dict.fromkeys(("clone", "keyctl", "vsock", "unshare"), errno.EPERM)
    blocked |= dict.fromkeys(("wide-inet", "wide-vsock"), errno.ENOSYS)
    assert await errors() == {"fork": 0, "inet": 0, "clone3": errno.ENOSYS, **blocked}
    allowed = {"clone": 0, "unshare": 0, "clone3": errno.EINVAL}
    assert await errors(cap_add=("SYS_ADMIN",)) == {"fork": 0, "inet": 0, **blocked, **allowed}
