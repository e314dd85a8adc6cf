"""Compute the file edits with which `edgekube status --fix` repairs a machine's problems."""

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from edgekube.host.board.checks import kernel, network
from edgekube.install.firmware import wifi
from edgekube.install.settings import DATA_DIR, below
from edgekube.install.steps import ProvisionError, Step, UndoLog, plan_file
from edgekube.lib.problems import Problem

UNDO_FILE = DATA_DIR / "fix-undo.json"


def _replace_first_line(content: bytes, line: bytes) -> bytes:
    return re.sub(rb"\s*[^\r\n]*", lambda _: line, content, count=1)


def _append_for_all_models(content: bytes, line: bytes) -> bytes:
    # The file may end inside a filter section such as [cm4].
    return content.removesuffix(b"\n") + b"\n[all]\n" + line + b"\n"


EDITS: Mapping[str, Callable[[bytes, bytes], bytes]] = {
    "MemoryCgroupMissing": _replace_first_line,
    kernel.LARGE_PAGES: _append_for_all_models,
}


def undo_log(root: Path) -> UndoLog:
    """Return the undo log of the `edgekube status --fix` edits on the machine at `root`."""
    return UndoLog(below(root, UNDO_FILE), root)


def needs_reboot(failures: Iterable[Problem]) -> bool:
    """Return whether the fix of one of these failures takes effect only after a reboot."""
    return any(each.reason in EDITS and "line" in each.values for each in failures)


def plan_fixes(failures: Iterable[Problem], root: Path) -> list[Step]:
    """Return the steps that fix failed checks by editing a boot file or by adding the Wi-Fi defaults.

    Failures that need any other remedy are skipped.

    Raises:
        OSError: A file cannot be read.
    """
    steps: list[Step] = []
    for failure in failures:
        if failure.reason in EDITS and "line" in failure.values:
            file = below(root, Path(failure.values["file"]))
            content = EDITS[failure.reason](file.read_bytes(), failure.values["line"].encode())
            steps += plan_file(file, content, mode=file.stat().st_mode & 0o777)
        elif failure.reason == network.WIFI_UNRELIABLE:
            steps += wifi.plan_defaults(root)
    return steps


def plan_undo(root: Path) -> list[Step]:
    """Return the steps that revert all file edits made by `edgekube status --fix`.

    Raises:
        ProvisionError: Reverting would discard a later edit of a file.
    """
    log = undo_log(root)
    # Restoring an outdated root= on the kernel command line would make the board unbootable.
    if edited := log.edited_by_others():
        raise ProvisionError(
            f"{edited[0]} was edited after `edgekube status --fix` changed it. Revert the fix "
            f"manually, and remove {log.file}"
        )
    return log.plan_undo()
