"""The result of planning `edgekube node prepare`: steps to apply and notes for the user."""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.install.steps import Action, Step, UndoLog


@dataclass(frozen=True, slots=True)
class Preparation:
    """The steps that prepare an SD card or a running board, with notes for the user."""

    steps: Sequence[Step]
    notes: Sequence[str] = ()
    reboot_required: bool = False


@dataclass(frozen=True, slots=True)
class LoggedStep:
    """A step together with the undo log that records it.

    This lets the steps of one operation use different undo logs.
    """

    step: Step
    log: UndoLog

    @property
    def summary(self) -> str:
        """A one-line description of the change."""
        return self.step.summary

    def diff(self) -> str:
        """Return the wrapped step's file change as a unified diff."""
        return self.step.diff()

    def apply(self) -> None:
        """Save the file's original content in the undo log, then apply the wrapped step."""
        self.log.apply([self.step])


def logged(steps: Iterable[Step], log: UndoLog) -> list[Step]:
    """Wrap provisioning steps so that each is recorded in the undo log `log` when it is applied."""
    return [LoggedStep(step, log) for step in steps]


def remove_empty(folders: Iterable[Path]) -> Step:
    """Return a step that removes the given directories if they are empty when it runs."""
    deepest_first = sorted(set(folders), reverse=True)

    def remove() -> None:
        for folder in deepest_first:
            with contextlib.suppress(OSError):
                folder.rmdir()

    return Action("remove the folders that are left empty", remove)
