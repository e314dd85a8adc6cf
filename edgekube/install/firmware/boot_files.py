"""Compute the changes to the kernel command line and to edgekube's block in config.txt."""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from edgekube.host.board.boot_folder import cmdline_files, config_lines, os_file, settings_of
from edgekube.install.firmware import catalog
from edgekube.install.firmware.boot_config_edits import (
    CONTRADICTS,
    ENCODING,
    block_of,
    replace_words,
    value_of,
    with_block,
    with_words,
    words_of,
)
from edgekube.install.steps import FileChange, ProvisionError, Step, UndoLog, content_of, plan_file

OWNER = "edgekube node prepare"
FEATURES = "# features:"
COUNTRY = "cfg80211.ieee80211_regdom"
FIRST_BOOT_WORDS = (
    "systemd.run=/boot/firmware/edgekube/first-boot.sh",
    "systemd.run_success_action=reboot",
    "systemd.unit=kernel-command-line.target",
)


def undo_log(boot: Path) -> UndoLog:
    """Return the undo log for config.txt and the kernel command line files.

    The log is stored on the boot partition. It is therefore available both on the board and on a workstation
    into which the SD card is inserted.
    """
    return UndoLog(boot / catalog.OWN_FOLDER / "undo.json", boot)


def text_of(path: Path) -> str:
    """Return a file's text with its line endings unchanged, or "" if it does not exist."""
    return (content_of(path) or b"").decode(ENCODING)


def plan_edit(path: Path, edit: Callable[[str], str]) -> list[Step]:
    """Return the step that rewrites a file with `edit(text)`, or [] if nothing would change."""
    return plan_file(path, edit(text_of(path)).encode(ENCODING))


def needed_words() -> tuple[str, ...]:
    """Return the kernel arguments that edgekube needs on any Raspberry Pi model.

    The arguments of all models are included, because an SD card can be moved to another model.
    """
    return tuple(word for model in catalog.models().values() for word in model.cmdline)


def checked_cmdline_files(boot: Path) -> tuple[Path, ...]:
    """Return the kernel command line files that the firmware reads.

    Raises:
        ProvisionError: There is no such file, or one of them is malformed.
    """
    files = cmdline_files(boot)
    if not files:
        raise ProvisionError(
            f"{boot / 'config.txt'} does not point to a kernel command line file; check its "
            "cmdline= and os_prefix="
        )
    for file in files:
        words = words_of(text_of(file))
        if not words or "\0" in words[0] or words[-1].count('"') % 2:
            raise ProvisionError(
                f"{file} is malformed. Its first line must contain the whole kernel command line, "
                "as plain text and without an unclosed quote"
            )
    return files


def config_block(boot: Path, features: Collection[str] | None) -> list[str]:
    """Return the lines of edgekube's block in config.txt.

    `features` names the hardware features to enable. If it is None, the currently enabled ones are kept.
    """
    present = block_of(text_of(boot / "config.txt"), OWNER)
    if features is None:
        features = [name for line in present if line.startswith(FEATURES) for name in line.split()[2:]]
    others = with_block("\n".join(config_lines(boot)), OWNER, ()).split("\n")
    lines: list[str] = []
    for name, model in catalog.models().items():
        model_lines = [
            line for feature, each in model.features.items() if feature in features for line in each
        ]
        settings = settings_of(others, {name})
        if model.kernel and "kernel" not in settings and os_file(boot, settings, model.kernel).is_file():
            model_lines.append(f"kernel={model.kernel}")
        if model_lines:
            lines += [f"[{name}]", *dict.fromkeys(model_lines)]
    if lines and lines[0] != "[all]":
        lines.insert(0, "[all]")  # End any filter of another type above the block.
    header = [" ".join([FEATURES, *sorted(features)])] if features else []
    return [*header, *lines, "[all]"] if lines else []


def plan_boot_files(boot: Path, features: Collection[str] | None, *, words: Sequence[str] = ()) -> list[Step]:
    """Return the steps that update config.txt and each kernel command line file.

    Args:
        boot: The mount point of the boot partition.
        features: The hardware features to enable, or None to keep the current ones.
        words: Additional kernel arguments.

    Raises:
        ProvisionError: A boot file is missing or malformed.
    """
    block = config_block(boot, features)
    arguments = (*needed_words(), *words)
    steps = plan_edit(boot / "config.txt", lambda text: with_block(text, OWNER, block))
    for file in checked_cmdline_files(boot):
        steps += plan_edit(file, lambda text: with_words(text, arguments))
    return steps


def plan_undo(boot: Path) -> list[Step]:
    """Return the steps that revert edgekube's edits of the boot files and keep all other edits.

    Restoring the original files would not be safe. For example, the first boot changes the root partition's
    PARTUUID, so the board would no longer boot with the original kernel command line.
    """
    steps: list[Step] = []
    for step in undo_log(boot).plan_undo():
        if not isinstance(step, FileChange) or step.after is None:
            steps.append(step)
        elif step.path.name == "config.txt":
            steps += plan_edit(step.path, lambda text: with_block(text, OWNER, ()))
        elif step.before is not None:
            restored = restored_cmdline(step.before.decode(ENCODING), step.after.decode(ENCODING))
            steps += plan_file(step.path, restored.encode(ENCODING), mode=step.mode)
    return steps


def restored_cmdline(current: str, original: str) -> str:
    """Return the `current` kernel command line with edgekube's changes reverted.

    The parameters that edgekube manages get their values from `original`. If no other parameter has changed,
    the result is exactly `original`.
    """
    keys = {word.partition("=")[0] for word in (*needed_words(), *CONTRADICTS.values(), COUNTRY)}
    current_words = words_of(current)
    original_words = words_of(original)
    if FIRST_BOOT_WORDS[0] in current_words:
        current_words = [word for word in current_words if word not in FIRST_BOOT_WORDS]
    others, original_others = (
        [w for w in each if w.partition("=")[0] not in keys] for each in (current_words, original_words)
    )
    if others == original_others:
        return original
    restored = [word for word in original_words if word not in original_others]
    # Keep the Wi-Fi country, because a board that has booted may now depend on Wi-Fi.
    if country := value_of(current, COUNTRY):
        restored = [*(word for word in restored if not word.startswith(COUNTRY)), f"{COUNTRY}={country}"]
    return with_words(replace_words(current, others), restored)
