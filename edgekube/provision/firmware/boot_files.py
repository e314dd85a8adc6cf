"""Plans for what the firmware reads: the words of the kernel command line, and the block in config.txt."""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from edgekube.board.boot_folder import cmdline_files, config_lines, os_file, settings_of
from edgekube.provision.firmware import catalog
from edgekube.provision.firmware.text import (
    CONTRADICTS,
    ENCODING,
    block_of,
    replace_words,
    value_of,
    with_block,
    with_words,
    words_of,
)
from edgekube.provision.steps import FileChange, ProvisionError, Step, UndoLog, content_of, plan_file

OWNER = "edgekube board prepare"
FEATURES = "# features:"
COUNTRY = "cfg80211.ieee80211_regdom"
FIRST_BOOT_WORDS = (
    "systemd.run=/boot/firmware/edgekube/first-boot.sh",
    "systemd.run_success_action=reboot",
    "systemd.unit=kernel-command-line.target",
)


def undo_log(boot: Path) -> UndoLog:
    """Return the log of config.txt and the command lines, which the laptop and the board share."""
    return UndoLog(boot / catalog.OWN_FOLDER / "undo.json", boot)


def text_of(path: Path) -> str:
    """Return a file's text with its own line ends, "" if there is no file."""
    return (content_of(path) or b"").decode(ENCODING)


def plan_edit(path: Path, edit: Callable[[str], str]) -> list[Step]:
    """Return the step that passes a file's text through `edit`."""
    return plan_file(path, edit(text_of(path)).encode(ENCODING))


def needed_words() -> tuple[str, ...]:
    """Return the words for the kernel command line; a card may be put into any model."""
    return tuple(word for model in catalog.models().values() for word in model.cmdline)


def checked_cmdline_files(boot: Path) -> tuple[Path, ...]:
    """Return the command lines that the firmware reads; raises ProvisionError if there is none that can boot."""
    files = cmdline_files(boot)
    if not files:
        raise ProvisionError(
            f"{boot / 'config.txt'} leads to no kernel command line; check its cmdline= and os_prefix="
        )
    for file in files:
        words = words_of(text_of(file))
        if not words or "\0" in words[0] or words[-1].count('"') % 2:
            raise ProvisionError(
                f"{file}: its first line must be the whole kernel command line, as plain text"
            )
    return files


def config_block(boot: Path, features: Collection[str] | None) -> list[str]:
    """Return the lines for config.txt; `features` None keeps those that the block has now."""
    present = block_of(text_of(boot / "config.txt"), OWNER)
    if features is None:
        features = [name for line in present if line.startswith(FEATURES) for name in line.split()[2:]]
    others = with_block("\n".join(config_lines(boot)), OWNER, ()).split("\n")
    lines: list[str] = []
    for name, model in catalog.models().items():
        own = [line for feature, each in model.features.items() if feature in features for line in each]
        settings = settings_of(others, {name})
        if model.kernel and "kernel" not in settings and os_file(boot, settings, model.kernel).is_file():
            own.append(f"kernel={model.kernel}")
        if own:
            lines += [f"[{name}]", *dict.fromkeys(own)]
    if lines and lines[0] != "[all]":
        lines.insert(0, "[all]")  # Ends a filter of another type above the block.
    header = [" ".join([FEATURES, *sorted(features)])] if features else []
    return [*header, *lines, "[all]"] if lines else []


def plan_boot_files(boot: Path, features: Collection[str] | None, *, words: Sequence[str] = ()) -> list[Step]:
    """Return the steps for config.txt and each command line, which gets `words` besides; raises ProvisionError."""
    block = config_block(boot, features)
    wanted = (*needed_words(), *words)
    steps = plan_edit(boot / "config.txt", lambda text: with_block(text, OWNER, block))
    for file in checked_cmdline_files(boot):
        steps += plan_edit(file, lambda text: with_words(text, wanted))
    return steps


def plan_undo(boot: Path) -> list[Step]:
    """
    Return the steps that restore the files byte for byte, but keep what others have changed since.

    The first boot gives the root partition another PARTUUID: the old command line would boot no more.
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
    """Return `original` if only our parameters differ; else `current`, with our parameters as they were."""
    keys = {word.partition("=")[0] for word in (*needed_words(), *CONTRADICTS.values(), COUNTRY)}
    now = words_of(current)
    then = words_of(original)
    if FIRST_BOOT_WORDS[0] in now:
        now = [word for word in now if word not in FIRST_BOOT_WORDS]
    others, others_then = ([w for w in each if w.partition("=")[0] not in keys] for each in (now, then))
    if others == others_then:
        return original
    ours = [word for word in then if word not in others_then]
    # A board that has booted may depend on its radio by now.
    if country := value_of(current, COUNTRY):
        ours = [*(word for word in ours if not word.startswith(COUNTRY)), f"{COUNTRY}={country}"]
    return with_words(replace_words(current, others), ours)
