"""Defines and loads the AppArmor profile of containers that do not select another one.

The profile restricts the same things as the default profile of containerd, on which most manifests rely.
Podman's own profile changes with its version, and some versions block signals within a container or from the
OCI runtime. See apparmor.d(5) for the syntax.
"""

import asyncio
import logging
import os
import shutil
from pathlib import Path

from edgekube.lib.process.apparmor import loaded_profiles
from edgekube.lib.process.programs import memory_file, run_program

log = logging.getLogger(__name__)

NAME = "edgekube-default"
PROFILE = """\
# A fixed ABI keeps newer parsers and kernels from denying operations that have no rule here.
abi <abi/3.0>,

profile @NAME@ flags=(attach_disconnected, mediate_deleted) {
  # Namespaces, capabilities and seccomp limit these operations.
  file,
  capability,
  network,
  unix,
  umount,
  deny mount,

  # The policy of the other process decides whether it may signal or inspect a container.
  signal (receive),
  ptrace (readby, tracedby),
  # A container may signal and inspect only containers. The kernel may stack other profiles with this one.
  signal (send) peer="{,crun//&}@NAME@{,//&unconfined}",
  ptrace (read, trace) peer="{,crun//&}@NAME@{,//&unconfined}",

  # In /proc, only the files of processes and the limits of shared memory are writable.
  deny /proc/{[^0-9s],s[^y],sys[^/]}** w,
  deny /proc/sys/{[^k],kernel/[^s],kernel/s[^h]}** w,
  deny /proc/{kcore,sysrq-trigger} rwlk,

  # In /sys, only cgroups are writable. The device tree stays readable, because GPIO libraries need it.
  deny /sys/{[^f],f[^s],fs/[^c],fs/c[^g]}** wlk,
  deny /sys/firmware/[^d]** r,
  deny /sys/{firmware/dmi,kernel/security,devices/virtual/powercap}/** r,
}
""".replace("@NAME@", NAME)


class DefaultProfile:
    """Loads the profile into the kernel, which loses it at a reboot or when another program unloads it."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._is_current = False
        """Whether this process has loaded the profile. An earlier one may have loaded another version."""

    async def load(self) -> None:
        """Load the profile unless it is loaded, or the node does not use AppArmor.

        A failure is only logged. The runtime refuses to start a process whose profile is missing, and the
        containers with other profiles still work.
        """
        async with self._lock:
            profiles = loaded_profiles()
            if profiles is None or (self._is_current and NAME in profiles):
                return
            # Without the parser, podman does not use AppArmor either.
            parser = shutil.which("apparmor_parser", path=f"/sbin:{os.environ.get('PATH', os.defpath)}")
            if parser is None:
                return
            try:
                with memory_file(PROFILE.encode()) as text:
                    result = await run_program(parser, "--replace", "--skip-cache", stdin=text)
            except OSError as error:
                log.warning("cannot load the AppArmor profile %s: %s", NAME, error)
                return
            self._is_current = result.exit_code == 0
            if not self._is_current:
                cause = result.stderr.decode(errors="replace").strip()
                log.warning("cannot load the AppArmor profile %s: %s", NAME, cause)


def is_unconfined(pid: int) -> bool:
    """Return whether a process has no AppArmor profile. A process that has exited does not count."""
    try:
        return Path(f"/proc/{pid}/attr/apparmor/current").read_bytes().strip() == b"unconfined"
    except OSError:
        return False
