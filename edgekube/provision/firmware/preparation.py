"""What `edgekube board prepare` is going to do: steps, and notes for the person."""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.provision.steps import Action, Step, UndoLog


@dataclass(frozen=True, slots=True)
class Preparation:
    """The plan for a card or a running board."""

    steps: Sequence[Step]
    notes: Sequence[str] = ()
    reboot_required: bool = False


@dataclass(frozen=True, slots=True)
class LoggedStep:
    """A step that goes through an undo log, in a plan that has several logs."""

    step: Step
    log: UndoLog

    @property
    def summary(self) -> str:
        """What it does, in one line."""
        return self.step.summary

    def diff(self) -> str:
        """Return the unified diff."""
        return self.step.diff()

    def apply(self) -> None:
        """Record the original, then make the change."""
        self.log.apply([self.step])


def logged(steps: Iterable[Step], log: UndoLog) -> list[Step]:
    """Return the steps, each recorded in `log` when it is applied."""
    return [LoggedStep(step, log) for step in steps]


def remove_empty(folders: Iterable[Path]) -> Step:
    """Return the step that removes those of the folders that are empty by then."""
    deepest_first = sorted(set(folders), reverse=True)

    def remove() -> None:
        for folder in deepest_first:
            with contextlib.suppress(OSError):
                folder.rmdir()

    return Action("remove the folders that are left empty", remove)
