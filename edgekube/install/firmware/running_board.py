"""Compute the steps of `edgekube node prepare` for a running board.

The steps update the boot partition and install the files of firmware_config/system/ into /etc.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

from edgekube.host.board.boot_folder import find_boot_folder
from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import boot_files, catalog, wifi
from edgekube.install.firmware.boot_config_edits import with_block, with_words, words_of
from edgekube.install.firmware.card import plan_card_undo
from edgekube.install.firmware.preparation import Preparation, logged, remove_empty
from edgekube.install.steps import FileChange, ProvisionError, RunCommand, Step, UndoLog, plan_file

RELOAD = ("daemon-reload",)
ZRAM = "edgekube-zram.service"
PARTS = {
    "watchdog": (RELOAD,),
    "zram": (RELOAD, ("start", "--no-block", ZRAM)),
    "journal": (("try-restart", "systemd-journald.service"),),
    # This is a pattern, because the service may not be installed.
    "clock": (("try-restart", "systemd-timesyncd*.service"),),
    "sysctl": (("try-restart", "systemd-sysctl.service"),),
}
"""The directories in firmware_config/system/, each with the systemctl calls that activate its files."""
FIRMWARE = "firmware"
WATCHDOG = "/sys/class/watchdog/watchdog0"
WATCHDOG_SECONDS = 60
"""The preferred watchdog timeout. A slow SD card can block systemd for many seconds."""
TOO_OLD = frozenset({"buster", "bullseye", "focal", "jammy"})


def watchdog_seconds(files: SystemFiles) -> int:
    """Return a timeout in seconds that the watchdog driver accepts, or 0 if there is no watchdog.

    The device is not opened, because that would arm it.
    """
    if not files.exists(WATCHDOG):
        return 0
    limit = files.text(f"{WATCHDOG}/max_timeout")
    current = files.text(f"{WATCHDOG}/timeout")
    if limit.isdecimal():
        # Zero means that the kernel pings the hardware itself and accepts any timeout
        # (watchdog-kernel-api.rst).
        return min(int(limit) or WATCHDOG_SECONDS, WATCHDOG_SECONDS)
    name = files.text("/proc/device-tree/model")
    models = catalog.models().values()
    known = next((model.watchdog_seconds for model in models if name.startswith(model.names)), 0)
    return known or (int(current) if current.isdecimal() else 0)


def watchdog_note(files: SystemFiles) -> str:
    """Describe the hardware watchdog's state, or return "" if the kernel does not report it."""
    return {
        "active": f"the watchdog is armed with a timeout of {files.text(f'{WATCHDOG}/timeout')} s",
        "inactive": "the watchdog is not armed; see: journalctl -b -g atchdog",
    }.get(files.text(f"{WATCHDOG}/state"), "")


def plan_board(
    root: Path, *, features: Collection[str] | None = None, skip: Collection[str] = ()
) -> Preparation:
    """Return the steps and user notes that configure a running board for edgekube.

    Args:
        root: The directory at which the machine's file system is mounted.
        features: The hardware features to enable, or None to keep the current ones.
        skip: The groups of settings to leave unchanged. Each is a key of PARTS, "firmware" or "wifi".

    Raises:
        ProvisionError: The operating system is too old, or the boot partition cannot be used.
    """
    files = SystemFiles(root)
    release = files.fields("/etc/os-release", "=")
    if release.get("VERSION_CODENAME") in TOO_OLD:
        raise ProvisionError(
            f"the Podman version in {release.get('PRETTY_NAME')} is too old. "
            "Flash Raspberry Pi OS 12, Ubuntu 24.04 or later"
        )
    firmware = Preparation([]) if FIRMWARE in skip else _plan_firmware(files, features)
    seconds = watchdog_seconds(files)
    notes = list(firmware.notes)
    if not seconds and "watchdog" not in skip:
        skip = {*skip, "watchdog"}
        notes.append("no watchdog was found: the board will not restart if the kernel hangs")
    steps: list[Step] = []
    for part in (each for each in PARTS if each not in skip):
        for path, content in catalog.file_tree(f"system/{part}", {"SECONDS": seconds}).items():
            steps += plan_file(root / path, content)
    commands = [_systemctl(words) for words in _activations(files, steps)]
    if wifi.PART not in skip:
        steps += wifi.plan_defaults(root)
    return Preparation(
        [*firmware.steps, *logged(steps, _undo_log(root)), *commands], notes, firmware.reboot_required
    )


def plan_board_undo(root: Path) -> Preparation:
    """Return the steps that restore all files that `edgekube node prepare` changed.

    Kernel settings return to their original values at the next boot.
    """
    boot = find_boot_folder(root)
    steps = _undo_log(root).plan_undo()
    calls = _activations(SystemFiles(root), steps)
    stop = [_systemctl(("stop", ZRAM)) for words in calls if ZRAM in words]
    if steps:
        # The directories directly below /etc belong to Debian's packages, and so do those of the Wi-Fi files.
        folders = {step.path.parent for step in steps if isinstance(step, FileChange)}
        folders -= {root / path.parent for path in wifi.default_files()}
        steps.append(remove_empty(each for each in folders if each.parent != root / "etc"))
    firmware = plan_card_undo(boot).steps if boot else []
    reloads = [_systemctl(words) for words in calls if ZRAM not in words]
    return Preparation([*firmware, *stop, *steps, *reloads], reboot_required=bool(firmware or calls))


def _plan_firmware(files: SystemFiles, features: Collection[str] | None) -> Preparation:
    boot = find_boot_folder(files.root)
    if boot is None:
        if " /boot/firmware " in " ".join(files.text("/etc/fstab").split()) and not files.glob(
            "/boot/firmware/*"
        ):
            raise ProvisionError("the boot partition is not mounted. Run: sudo mount /boot/firmware")
        loader = catalog.describe_loader(files.path("/boot")) or "no boot loader was found"
        return Preparation(
            [], [f"no Raspberry Pi boot partition, so the kernel command line stays as it is: {loader}"]
        )
    steps = logged(boot_files.plan_boot_files(boot, features), boot_files.undo_log(boot))
    words = boot_files.needed_words()
    reboot_required = bool(steps) or not set(words) <= set(words_of(files.text("/proc/cmdline")))
    if catalog.layout_of(boot).generated:
        defaults = files.path("/etc/default")
        block = boot_files.config_block(boot, features)
        persistent_steps = boot_files.plan_edit(
            defaults / "raspi-extra-cmdline", lambda text: with_words(text or "\n", words)
        )
        custom = defaults / "raspi-firmware-custom"
        if block or custom.exists():
            persistent_steps += boot_files.plan_edit(
                custom, lambda text: with_block(text, boot_files.OWNER, block)
            )
        steps += logged(persistent_steps, _undo_log(files.root))
    return Preparation(steps, reboot_required=reboot_required)


def _activations(files: SystemFiles, steps: Sequence[Step]) -> list[tuple[str, ...]]:
    """Return the systemctl calls that make the file changes in `steps` take effect.

    The list is empty inside a container, on a machine without systemd, and when the root of `files` is
    not "/".
    """
    if (
        files.root != Path("/")
        or not files.exists("/run/systemd/system")
        or files.exists("/run/systemd/container")
    ):
        return []
    paths = {step.path.relative_to(files.root) for step in steps if isinstance(step, FileChange)}
    changed = [part for part in PARTS if paths & catalog.file_tree(f"system/{part}", {"SECONDS": 0}).keys()]
    return list(dict.fromkeys(words for part in changed for words in PARTS[part]))


def _systemctl(words: Sequence[str]) -> Step:
    return RunCommand(("systemctl", *words))


def _undo_log(root: Path) -> UndoLog:
    # The log is outside /var/lib/edgekube, because `edgekube uninstall` removes that directory.
    return UndoLog(root / "var/lib/edgekube-board/undo.json", root)
