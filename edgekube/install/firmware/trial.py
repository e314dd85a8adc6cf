"""Plan A/B operating system updates with the Raspberry Pi firmware's tryboot feature.

A new system is booted once as a trial, and becomes the default only if it is healthy. Each system is in a
slot, which is a directory on the boot partition that `os_prefix` selects.

After `reboot "0 tryboot"`, the firmware reads tryboot.txt instead of config.txt for one boot. Any later reset
or power cut returns to config.txt. A trial is pending as long as tryboot.txt exists.

Source: Raspberry Pi documentation, "Fail-safe OS updates (tryboot)".
"""

import enum
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from edgekube.host.board.boot_folder import MODEL_FILTERS, config_lines, settings_of
from edgekube.install.firmware import boot_files, catalog
from edgekube.install.firmware.boot_config_edits import ENCODING, block_of, value_of, with_block, with_words
from edgekube.install.firmware.boot_files import plan_edit, text_of
from edgekube.install.firmware.copying import plan_folder
from edgekube.install.steps import FileChange, ProvisionError, Step, content_of, plan_file

OWNER = "edgekube node try-boot"
SLOTS = ("slot-a", "slot-b")
TRYBOOT = "tryboot.txt"
PARAMETER = "edgekube.trial"
OS_FILES = ("kernel*.img", "vmlinuz*", "initramfs*", "initrd*", "*.dtb", "overlays/*", "cmdline.txt")
ATTEMPTS = 2
"""The maximum number of times that a trial is booted.

The old system cannot distinguish a power cut from a kernel that fails to boot, so there is one retry.
"""
KERNEL_WATCHDOG_SECONDS = 180
"""The watchdog timeout from the firmware's handover until systemd starts to ping the watchdog."""


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the most recent trial boot of an operating system update.

    It is stored in edgekube/trial.json on the boot partition.
    """

    slot: Literal["slot-a", "slot-b"]
    state: Literal["pending", "good", "bad"] = "pending"
    attempts: int = 0
    reason: str = ""
    timeout_seconds: float = 600
    settle_seconds: float = 30
    is_offline: bool = False


class Decision(enum.Enum):
    """The action to take at boot while an operating system update is still being tested."""

    ATTEMPT = enum.auto()
    CHECK_HEALTH = enum.auto()
    COMMIT = enum.auto()
    REJECT = enum.auto()


def decide(trial: Trial, *, default_slot: str, cmdline: str) -> Decision:
    """Decide what this boot does about a pending trial boot of an operating system update.

    Args:
        default_slot: The boot slot (a directory with a kernel and its files) that config.txt selects.
        cmdline: The command line of the running kernel.
    """
    if default_slot == trial.slot:
        return Decision.COMMIT  # A power cut interrupted the commit.
    if trial.state != "pending":
        return Decision.REJECT
    if value_of(cmdline, PARAMETER) == trial.slot:
        return Decision.CHECK_HEALTH
    return Decision.ATTEMPT if trial.attempts < ATTEMPTS else Decision.REJECT


def load(boot: Path) -> Trial | None:
    """Return the state of the most recent trial boot of an operating system update.

    Return None if there was no trial boot or if its state file is damaged.
    """
    try:
        return msgspec.json.decode(content_of(_state_file(boot)) or b"", type=Trial)
    except msgspec.DecodeError:
        return None


def is_pending(boot: Path) -> bool:
    """Return whether edgekube is still testing an operating system update with a trial boot."""
    return f"# BEGIN {OWNER}" in text_of(boot / TRYBOOT)


def default_slot(boot: Path) -> str:
    """Return the directory on the boot partition from which the board normally boots.

    Return "" if it boots from the partition's top directory.
    """
    block = block_of(text_of(boot / "config.txt"), OWNER)
    return next((slot for slot in SLOTS if f"os_prefix={slot}/" in block), "")


def new_cmdline(boot: Path, source: Path) -> str:
    """Return the kernel command line for the operating system update in `source`.

    If `source` has no cmdline.txt, the command line of the system that boots by default is used.
    """
    text = text_of(source / "cmdline.txt") or text_of(boot / default_slot(boot) / "cmdline.txt")
    return with_words(text, boot_files.needed_words())


def plan_stage(boot: Path, source: Path, *, trial: Trial, watchdog: bool) -> list[Step]:
    """Return the steps that stage an operating system update for a trial boot.

    The steps copy the new system into the boot slot (directory) that `trial` names, and write tryboot.txt.

    Args:
        boot: The mount point of the boot partition.
        source: The directory with the new system. Missing files are taken from the system that boots by
            default.
        watchdog: Whether systemd pings a watchdog, so that the firmware may arm it.

    Raises:
        ProvisionError: The boot layout or the source is unsuitable, or there is not enough space.
    """
    _check_layout(boot)
    current = _os_files(boot, boot / default_slot(boot))
    new = _os_files(boot, source)
    if not new.keys() & current.keys():
        names = ", ".join(sorted(name for name in current if ".dtb" not in name and "/" not in name))
        raise ProvisionError(f"{source} has none of the files that this board boots from: {names}")
    if source.resolve().is_relative_to((boot / trial.slot).resolve()):
        raise ProvisionError(
            f"{source} is in the boot slot that this update overwrites. Copy the files to another "
            "directory first"
        )
    cmdline = new_cmdline(boot, source)
    # By default, the initramfs of Raspberry Pi OS disarms the watchdog.
    words = (
        f"{PARAMETER}={trial.slot}",
        "systemd.wants=edgekube-trial-deadline.service",
        "watchdog_disarm=0",
    )
    files: dict[str, Path | bytes] = {"overlays/README": b"", **current, **new}
    files["cmdline.txt"] = cmdline.encode(ENCODING)
    files["trial.txt"] = with_words(cmdline, words).encode(ENCODING)
    lines = ["cmdline=trial.txt", "dtparam=watchdog=on"]
    if watchdog:
        lines.append(f"kernel_watchdog_timeout={KERNEL_WATCHDOG_SECONDS}")
    tryboot = _with_slot(text_of(boot / "config.txt"), trial.slot, lines=lines)
    return [
        *plan_file(boot / TRYBOOT, None),
        *plan_folder(boot / trial.slot, files),
        *plan_state(boot, trial),
        FileChange(boot / TRYBOOT, None, tryboot.encode(ENCODING)),
    ]


def plan_state(boot: Path, trial: Trial) -> list[Step]:
    """Return the step that saves the state of an operating system update's trial boot."""
    return plan_file(_state_file(boot), msgspec.json.format(msgspec.json.encode(trial)) + b"\n")


def plan_commit(boot: Path, trial: Trial) -> list[Step]:
    """Return the steps that make a tested operating system update the default system.

    The first step edits config.txt, which is the moment at which the update becomes permanent.
    """
    return [
        *plan_edit(boot / "config.txt", lambda text: _with_slot(text, trial.slot)),
        *plan_state(boot, msgspec.structs.replace(trial, state="good")),
        *plan_file(boot / TRYBOOT, None),
    ]


def plan_reject(boot: Path, trial: Trial, *, reason: str) -> list[Step]:
    """Return the steps that reject an operating system update, so that it is not booted again.

    Args:
        reason: The reason to record, unless `trial` already has a reason.
    """
    rejected = msgspec.structs.replace(trial, state="bad", reason=trial.reason or reason)
    return [*plan_state(boot, rejected), *plan_file(boot / TRYBOOT, None)]


def plan_undo(boot: Path) -> list[Step]:
    """Return the steps that remove both A/B boot directories from the boot partition.

    Afterward, the board boots from the partition's top directory again.
    """
    steps = plan_file(boot / TRYBOOT, None) if is_pending(boot) else []
    steps += plan_edit(boot / "config.txt", lambda text: with_block(text, OWNER, ()))
    for slot in SLOTS:
        if (boot / slot / "trial.txt").exists():
            steps += plan_folder(boot / slot, {})
    return steps + plan_file(_state_file(boot), None)


def _check_layout(boot: Path) -> None:
    others = with_block("\n".join(config_lines(boot)), OWNER, ()).split("\n")
    refusals = {
        (
            "this system has its own A/B updates (autoboot.txt or os_prefix=). Use that mechanism, "
            "such as piboot-try on Ubuntu"
        ): (boot / "autoboot.txt").exists() or any(line.startswith("os_prefix=") for line in others),
        f"{boot / TRYBOOT} belongs to another program; remove it before you start an A/B update": (
            boot / TRYBOOT
        ).exists()
        and not is_pending(boot),
        "config.txt sets cmdline= to a file other than cmdline.txt, which A/B updates do not support": any(
            line.startswith("cmdline=") and line != "cmdline=cmdline.txt" for line in others
        ),
        (
            "config.txt names a kernel or initramfs by an absolute path, so an A/B update cannot "
            "replace that file"
        ): any(name.startswith("/") for name in _named_files(boot)),
    }
    for refusal, applies in refusals.items():
        if applies:
            raise ProvisionError(refusal)


def _named_files(boot: Path) -> set[str]:
    lines = list(config_lines(boot))
    settings = [settings_of(lines, model.split()) for model in MODEL_FILTERS]
    keys = ("kernel", "initramfs", "ramfsfile", "device_tree")
    return {name for each in settings for key in keys for name in each.get(key, "").split(",") if name}


def _os_files(boot: Path, folder: Path) -> dict[str, Path]:
    """Return the files in `folder` to which the config.txt setting `os_prefix` applies.

    The result is keyed by the path relative to `folder`.
    """
    found = {file for pattern in (*OS_FILES, *_named_files(boot)) for file in folder.glob(pattern)}
    return {
        each.relative_to(folder).as_posix(): each
        for each in found
        if each.is_file() and each.suffix != ".bak"
    }


def _with_slot(config: str, slot: str, *, lines: Sequence[str] = ()) -> str:
    return with_block(config, OWNER, ["[all]", f"os_prefix={slot}/", *lines])


def _state_file(boot: Path) -> Path:
    return boot / catalog.OWN_FOLDER / "trial.json"
