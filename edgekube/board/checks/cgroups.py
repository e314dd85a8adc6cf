"""Checks of cgroup controllers. The running kernel is the judge; boot files only tell what to do about it."""

import re
from collections.abc import Iterator, Sequence

from edgekube.board.base import REBOOT, PreflightFailure
from edgekube.board.boot_folder import cmdline_files, find_boot_folder
from edgekube.board.checks.inputs import CheckInputs
from edgekube.board.system_files import SystemFiles

ENABLE = "cgroup_enable=memory"
DISABLE = "cgroup_disable=memory"
DISABLED = "MemoryCgroupDisabled"
REBOOT_PENDING = "RebootPending"
NOT_APPLIED = "BootFileNotRead"
FIX_AND_REBOOT, UNDO_AND_REBOOT = (f"sudo edgekube doctor {flag} && {REBOOT}" for flag in ("--fix", "--undo"))
OTHER_BOOT_FILES = {
    "/boot/armbianEnv.txt": "",
    "/boot/extlinux/extlinux.conf": "",
    "/etc/default/grub": ", run sudo update-grub",
}
"""Where other boot loaders keep the kernel command line → what else they need."""
_OFF = "the kernel's memory cgroup controller is off: pods with a memory limit cannot run"


def controllers(files: SystemFiles) -> set[str]:
    """Return the available cgroup controllers (v2: one file lists them; v1: a mounted hierarchy each)."""
    unified = files.text("/sys/fs/cgroup/cgroup.controllers")
    if unified:
        return set(unified.split())
    # /proc/cgroups lists no memory controller on kernels without cgroup v1; only trees count.
    names = ("memory", "cpu", "pids")
    return {name for name in names if files.exists(f"/sys/fs/cgroup/{name}/cgroup.procs")}


def cpu_and_pids(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check the controllers that pods can do without."""
    if missing := sorted({"cpu", "pids"} - controllers(inputs.files)):
        problem = (
            f"the kernel's {' and '.join(missing)} cgroup controller is missing: such limits will not hold"
        )
        yield PreflightFailure(
            problem, "boot the distribution's own kernel", reason="CgroupControllerMissing"
        )


def memory(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check the memory controller; advice that was followed in vain is not given again."""
    files = inputs.files
    if "memory" in controllers(files):
        return
    folder = find_boot_folder(files.root)
    names = [f"/{path.relative_to(files.root)}" for path in cmdline_files(folder)] if folder else []
    booted = files.text("/proc/cmdline").split()
    if not names:
        yield _other_boot_loader(files, booted)
        return
    for name in names:
        # The firmware reads the first line only.
        words = files.text(name).partition("\n")[0].split()
        if ENABLE not in words or any(map(_disables_memory, words)):
            yield PreflightFailure(
                _OFF,
                FIX_AND_REBOOT,
                fatal=True,
                reason=DISABLED,
                file=name,
                line=" ".join(with_memory(words)),
                undo=UNDO_AND_REBOOT,
            )
            return
    yield _despite_the_file(names[0], booted, was_rebooted=inputs.was_rebooted)


def with_memory(words: Sequence[str]) -> list[str]:
    """Return a kernel command line that enables the controller; what follows `--` is for init."""
    end = words.index("--") if "--" in words else len(words)
    kept = [
        re.sub(r",memory|memory,", "", word) if _disables_memory(word) else word
        for word in words[:end]
        if word not in {ENABLE, DISABLE}
    ]
    return [*kept, ENABLE, *words[end:]]


def _disables_memory(word: str) -> bool:
    name, _, values = word.partition("=")
    return name == "cgroup_disable" and "memory" in values.split(",")


def _despite_the_file(name: str, booted: Sequence[str], *, was_rebooted: bool) -> PreflightFailure:
    # The Pi's firmware puts cgroup_disable=memory first, and on its kernel the last word wins.
    if [word for word in booted if word == ENABLE or _disables_memory(word)][-1:] == [ENABLE]:
        return _unsupported(f"although it was booted with {ENABLE}")
    if was_rebooted:
        return PreflightFailure(
            f"{_OFF}; {name} has {ENABLE}, but the kernel did not get it at the last boot",
            f"find what the board boots from (another card, USB, the network, U-Boot) and add {ENABLE} there; compare /proc/cmdline",
            fatal=True,
            reason=NOT_APPLIED,
            file=name,
        )
    return PreflightFailure(
        f"{_OFF}; {name} is right, but not booted yet", REBOOT, fatal=True, reason=REBOOT_PENDING, file=name
    )


def _other_boot_loader(files: SystemFiles, booted: Sequence[str]) -> PreflightFailure:
    word = next(filter(_disables_memory, booted), "")
    if not word:
        return _unsupported("although the kernel command line does not disable it")
    name = next((name for name in OTHER_BOOT_FILES if word in files.text(name)), "")
    where = name + OTHER_BOOT_FILES[name] if name else "the boot loader's kernel command line"
    fix = f"replace {word} by {ENABLE} in {where}, and reboot"
    return PreflightFailure(_OFF, fix, fatal=True, reason="MemoryCgroupDisabledByBootLoader", file=name)


def _unsupported(although: str) -> PreflightFailure:
    fix = "boot the distribution's own kernel (CONFIG_MEMCG=y) with cgroup v2; in a container, delegate the controller to it"
    return PreflightFailure(f"{_OFF}, {although}", fix, fatal=True, reason="MemoryCgroupUnsupported")
