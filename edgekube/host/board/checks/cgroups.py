"""Check that the kernel provides the required cgroup controllers.

Whether a check passes depends only on the running kernel. The boot files only determine the suggested fix.
"""

import re
from collections.abc import Iterator, Sequence

from edgekube.host.board.boot_folder import cmdline_files, find_boot_folder
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.problems import Problem

ENABLE = "cgroup_enable=memory"
DISABLE = "cgroup_disable=memory"
REBOOT_PENDING = "RebootPending"
NOT_APPLIED = "BootFileNotRead"
OTHER_BOOT_FILES = ("/boot/armbianEnv.txt", "/boot/extlinux/extlinux.conf", "/etc/default/grub")
"""The files in which other boot loaders keep the kernel command line."""


def controllers(files: SystemFiles) -> set[str]:
    """Return the available cgroup controllers, on either cgroup v1 or v2."""
    unified = files.text("/sys/fs/cgroup/cgroup.controllers")
    if unified:
        return set(unified.split())
    # On v1, check the mounted hierarchies. /proc/cgroups is unreliable, because it omits the memory
    # controller on kernels without cgroup v1.
    names = ("memory", "cpu", "pids")
    return {name for name in names if files.exists(f"/sys/fs/cgroup/{name}/cgroup.procs")}


def cpu_and_pids(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if the optional `cpu` or `pids` cgroup controller is missing."""
    if missing := sorted({"cpu", "pids"} - controllers(inputs.files)):
        message = f"The kernel has no {' or '.join(missing)} cgroup controller, so it ignores these limits."
        yield Problem(reason="KernelFeatureMissing", message=message)


def memory(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the memory cgroup controller is enabled.

    If the boot files already enable it, explain why that had no effect instead of suggesting the same fix
    again.
    """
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
        # The firmware reads only the first line.
        words = files.text(name).partition("\n")[0].split()
        if ENABLE not in words or any(map(_disables_memory, words)):
            line = " ".join(with_memory(words))
            yield _missing("", f'{name} needs the line "{line}"').with_values(file=name, line=line)
            return
    yield _diagnose_ineffective_setting(names[0], booted, was_rebooted=inputs.was_rebooted)


def with_memory(words: Sequence[str]) -> list[str]:
    """Return the kernel arguments with the memory cgroup controller enabled.

    Arguments after `--` belong to init and are not changed.
    """
    end = words.index("--") if "--" in words else len(words)
    kernel_arguments = [
        re.sub(r",memory|memory,", "", word) if _disables_memory(word) else word
        for word in words[:end]
        if word not in {ENABLE, DISABLE}
    ]
    return [*kernel_arguments, ENABLE, *words[end:]]


def _disables_memory(word: str) -> bool:
    name, _, values = word.partition("=")
    return name == "cgroup_disable" and "memory" in values.split(",")


def _diagnose_ineffective_setting(name: str, booted: Sequence[str], *, was_rebooted: bool) -> Problem:
    """Explain why the memory cgroup controller is off although the boot files enable it.

    `name` is the path of the kernel command line file, and `booted` holds the running kernel's arguments.
    """
    # The Raspberry Pi firmware prepends cgroup_disable=memory, and its kernel uses the last setting.
    if [word for word in booted if word == ENABLE or _disables_memory(word)][-1:] == [ENABLE]:
        return _missing("Unsupported", f"The kernel has ignored {ENABLE}")
    if was_rebooted:
        return _missing(NOT_APPLIED, f"{name} has {ENABLE}, but the kernel did not receive it at boot")
    return _missing(REBOOT_PENDING, f"{name} is correct, but the board has not been rebooted yet")


def _other_boot_loader(files: SystemFiles, booted: Sequence[str]) -> Problem:
    word = next(filter(_disables_memory, booted), "")
    if not word:
        return _missing("Unsupported", "The kernel command line does not disable it")
    name = next((name for name in OTHER_BOOT_FILES if word in files.text(name)), "The kernel command line")
    return _missing("DisabledByBootLoader", f"{name} contains {word}")


def _missing(variant: str, cause: str) -> Problem:
    message = f"The kernel's memory cgroup is off, so pods with a memory limit cannot run. {cause}."
    return Problem(reason="MemoryCgroupMissing", variant=variant, message=message)
