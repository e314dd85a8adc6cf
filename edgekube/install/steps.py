"""Provisioning steps, which can be shown as a diff, applied and undone.

A plan is a list of steps that results from comparing the current state with the desired state. It is empty
when there is nothing to do, which makes every run idempotent.
"""

import difflib
import hashlib
import shlex
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import sync_folder, write_atomic_on_fat


class ProvisionError(EdgekubeError):
    """A provisioning step cannot be planned or applied. The message explains how to proceed."""


class Step(Protocol):
    """A provisioning step, which makes one change to a machine or an SD card."""

    @property
    def summary(self) -> str:
        """A one-line description of the change."""
        ...

    def diff(self) -> str:
        """Return the step's file changes as a unified diff, or "" if it changes no text file."""
        ...

    def apply(self) -> None:
        """Make the change that this provisioning step describes.

        Raises:
            ProvisionError: A command or precondition failed.
            OSError: A file cannot be changed.
        """
        ...


@dataclass(frozen=True, slots=True)
class FileChange:
    """A step that creates, replaces or removes a file.

    `before` is None if the file is created, and `after` is None if it is removed. The content of a `secret`
    file is never shown.
    """

    path: Path
    before: bytes | None
    after: bytes | None
    mode: int = 0o644
    secret: bool = False

    @property
    def summary(self) -> str:
        """A one-line description of the change."""
        return f"{'remove' if self.after is None else 'write'} {self.path}"

    def diff(self) -> str:
        """Return the file change as a unified diff."""
        sides = (self.before, self.after)
        old_name, new_name = ("/dev/null" if each is None else str(self.path) for each in sides)
        if self.secret or any(b"\0" in each for each in sides if each):
            return f"--- {old_name}\n+++ {new_name}\n(content not shown)\n"
        old, new = ((each or b"").decode(errors="replace").splitlines() for each in sides)
        return "".join(
            f"{line}\n" for line in difflib.unified_diff(old, new, old_name, new_name, lineterm="")
        )

    def apply(self) -> None:
        """Replace or remove the file atomically, so that a power cut leaves the old or the new state."""
        if self.after is None:
            self.path.unlink(missing_ok=True)
            sync_folder(self.path.parent)
        else:
            write_atomic_on_fat(self.path, self.after, mode=self.mode)


@dataclass(frozen=True, slots=True)
class RunCommand:
    """A provisioning step that runs a command."""

    argv: tuple[str, ...]
    may_fail: bool = False
    """Whether to ignore a failure, because the command only anticipates what the next boot does."""

    @property
    def summary(self) -> str:
        """The command line that this step runs."""
        return shlex.join(self.argv)

    def diff(self) -> str:
        """Return an empty text diff, because the file changes that a command makes are unknown."""
        return ""

    def apply(self) -> None:
        """Run the command, and raise ProvisionError if it fails."""
        try:
            output_of(self.argv)
        except ProvisionError:
            if not self.may_fail:
                raise


@dataclass(frozen=True, slots=True)
class Action:
    """A provisioning step that calls a Python function."""

    summary: str
    function: Callable[[], object]

    def diff(self) -> str:
        """Return "", because this step has no text diff."""
        return ""

    def apply(self) -> None:
        """Call the Python function that implements this step."""
        self.function()


def output_of(argv: Sequence[str | Path], *, env: Mapping[str, str] | None = None) -> str:
    """Run a program and return its standard output.

    Raises:
        ProvisionError: The program cannot be started or failed. The message includes its output.
    """
    try:
        result = subprocess.run(  # noqa: S603 - no shell
            argv, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", env=env, check=False
        )
    except OSError as error:
        raise ProvisionError(
            f"cannot run {argv[0]}: {error.strerror}", problem_reason="ProgramMissing"
        ) from error
    if result.returncode:
        output = (result.stdout[-1000:] + result.stderr[-2000:]).strip()
        raise ProvisionError(
            f"{shlex.join(map(str, argv))} failed with exit code {result.returncode}: {output}"
        )
    return result.stdout


def content_of(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist. Other errors raise OSError."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def plan_file(path: Path, content: bytes | None, *, mode: int = 0o644, secret: bool = False) -> list[Step]:
    """Return the step that gives a file this content, or no step if it already has it.

    Args:
        content: The desired content, or None to remove the file.
        secret: Whether to hide the content in diffs.
    """
    before = content_of(path)
    return [] if before == content else [FileChange(path, before, content, mode, secret)]


def _digest(content: bytes | None) -> str:
    return "" if content is None else hashlib.sha256(content).hexdigest()


class _Original(msgspec.Struct, frozen=True):
    content: bytes | None
    mode: int
    secret: bool
    written: str = ""
    """The digest of the file's content after the first change."""


@dataclass(frozen=True, slots=True)
class UndoLog:
    """Records the original content of changed files below `root`, so that they can be restored.

    The log is stored in `file`. Its paths are relative, so `root` may be mounted elsewhere later.
    """

    file: Path
    root: Path

    def apply(self, steps: Iterable[Step]) -> None:
        """Apply provisioning steps, and save each file's original content before changing the file."""
        originals = self._load()
        for step in steps:
            if isinstance(step, FileChange):
                name = step.path.relative_to(self.root).as_posix()
                if name not in originals:
                    mode = step.mode if step.before is None else step.path.stat().st_mode & 0o777
                    originals[name] = _Original(step.before, mode, step.secret, _digest(step.after))
                    write_atomic_on_fat(self.file, msgspec.json.encode(originals))
            step.apply()

    def plan_undo(self) -> list[Step]:
        """Return the steps that restore every file in the undo log exactly, then remove the log."""
        steps: list[Step] = []
        for name, original in reversed(self._load().items()):
            path = self.root / name
            # The log may come from an untrusted SD card.
            if not path.resolve().is_relative_to(self.root.resolve()):
                raise ProvisionError(f"cannot apply the undo log {self.file}: {name} is outside {self.root}")
            steps += plan_file(path, original.content, mode=original.mode & 0o777, secret=original.secret)
        return steps + plan_file(self.file, None, secret=True)

    def edited_by_others(self) -> list[Path]:
        """Return the files in the undo log that another program or a user has edited.

        Such a file has neither its original content nor the content that edgekube first wrote to it.
        """
        known = {
            self.root / name: {each.written, _digest(each.content)} for name, each in self._load().items()
        }
        return [path for path, digests in known.items() if _digest(content_of(path)) not in digests]

    def _load(self) -> dict[str, _Original]:
        try:
            return msgspec.json.decode(content_of(self.file) or b"{}", type=dict[str, _Original])
        except msgspec.DecodeError as error:
            raise ProvisionError(
                f"the undo log {self.file} is damaged ({error}). Remove it to continue. Earlier "
                "changes then cannot be undone"
            ) from error
