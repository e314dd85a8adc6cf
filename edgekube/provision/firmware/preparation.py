"""The plan of `edgekube board prepare`, which consists of steps and notes for the user."""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.provision.steps import Action, Step, UndoLog


@dataclass(frozen=True, slots=True)
class Preparation:
    """The plan for preparing an SD card or a running board."""

    steps: Sequence[Step]
    notes: Sequence[str] = ()
    reboot_required: bool = False


@dataclass(frozen=True, slots=True)
class LoggedStep:
    """A step together with its undo log, for plans that use several logs."""

    step: Step
    log: UndoLog

    @property
    def summary(self) -> str:
        """A one-line description of the change."""
        return self.step.summary

    def diff(self) -> str:
        """Return the unified diff."""
        return self.step.diff()

    def apply(self) -> None:
        """Save the original content in the undo log, then make the change."""
        self.log.apply([self.step])


def logged(steps: Iterable[Step], log: UndoLog) -> list[Step]:
    """Wrap the steps so that each is recorded in `log` when it is applied."""
    return [LoggedStep(step, log) for step in steps]


def remove_empty(folders: Iterable[Path]) -> Step:
    """Return a step that removes the given directories if they are empty when it runs."""
    deepest_first = sorted(set(folders), reverse=True)

    def remove() -> None:
        for folder in deepest_first:
            with contextlib.suppress(OSError):
                folder.rmdir()

    return Action("remove the folders that are left empty", remove)
