"""
Provisioning steps: planned by comparing what is with what should be, shown as a diff, applied, undone.

A plan is a list of steps. It is empty when there is nothing to do, which makes every run idempotent.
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
    """A step cannot be planned or applied; the message says what to do."""


class Step(Protocol):
    """One change to a machine or a card."""

    @property
    def summary(self) -> str:
        """What it does, in one line."""
        ...

    def diff(self) -> str:
        """Return the unified diff; "" if it changes no text."""
        ...

    def apply(self) -> None:
        """Make the change; raises ProvisionError, OSError."""
        ...


@dataclass(frozen=True, slots=True)
class FileChange:
    """A file's content before and after; None: there is no file. The content of a `secret` is never shown."""

    path: Path
    before: bytes | None
    after: bytes | None
    mode: int = 0o644
    secret: bool = False

    @property
    def summary(self) -> str:
        """What it does, in one line."""
        return f"{'remove' if self.after is None else 'write'} {self.path}"

    def diff(self) -> str:
        """Return the unified diff."""
        sides = (self.before, self.after)
        old_name, new_name = ("/dev/null" if each is None else str(self.path) for each in sides)
        if self.secret or any(b"\0" in each for each in sides if each):
            return f"--- {old_name}\n+++ {new_name}\n(content not shown)\n"
        old, new = ((each or b"").decode(errors="replace").splitlines() for each in sides)
        return "".join(
            f"{line}\n" for line in difflib.unified_diff(old, new, old_name, new_name, lineterm="")
        )

    def apply(self) -> None:
        """Replace or remove the file; a power cut leaves the old or the new one."""
        if self.after is None:
            self.path.unlink(missing_ok=True)
            sync_folder(self.path.parent)
        else:
            write_atomic_on_fat(self.path, self.after, mode=self.mode)


@dataclass(frozen=True, slots=True)
class RunCommand:
    """A program to run."""

    argv: tuple[str, ...]

    @property
    def summary(self) -> str:
        """The command line."""
        return shlex.join(self.argv)

    def diff(self) -> str:
        """Return "": what a program changes is not known."""
        return ""

    def apply(self) -> None:
        """Run it; raises ProvisionError."""
        output_of(self.argv)


@dataclass(frozen=True, slots=True)
class Action:
    """A change that is neither a file's content nor a program."""

    summary: str
    function: Callable[[], object]

    def diff(self) -> str:
        """Return "": it changes no text."""
        return ""

    def apply(self) -> None:
        """Call the function."""
        self.function()


def output_of(argv: Sequence[str | Path], *, env: Mapping[str, str] | None = None) -> str:
    """Run a program and return its standard output; raises ProvisionError with what it printed."""
    try:
        done = subprocess.run(  # noqa: S603 - no shell
            argv, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", env=env, check=False
        )
    except OSError as error:
        raise ProvisionError(f"cannot run {argv[0]}: {error.strerror}") from error
    if done.returncode:
        printed = (done.stdout[-1000:] + done.stderr[-2000:]).strip()
        raise ProvisionError(
            f"{shlex.join(map(str, argv))} failed with exit code {done.returncode}: {printed}"
        )
    return done.stdout


def content_of(path: Path) -> bytes | None:
    """Return a file's content, None if there is no file; raises OSError."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def plan_file(path: Path, content: bytes | None, *, mode: int = 0o644, secret: bool = False) -> list[Step]:
    """Return the step that gives a file this content (None: removes it); none if it is so already."""
    before = content_of(path)
    return [] if before == content else [FileChange(path, before, content, mode, secret)]


def _digest(content: bytes | None) -> str:
    return "" if content is None else hashlib.sha256(content).hexdigest()


class _Original(msgspec.Struct, frozen=True):
    content: bytes | None
    mode: int
    secret: bool
    written: str = ""
    """The digest of what the first change made of it."""


@dataclass(frozen=True, slots=True)
class UndoLog:
    """What files below `root` held before their first change, kept in `file`; `root` may be mounted elsewhere later."""

    file: Path
    root: Path

    def apply(self, steps: Iterable[Step]) -> None:
        """Apply steps; each file's original is on the disk before the file changes."""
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
        """Return the steps that restore every file byte for byte, and then remove the log."""
        steps: list[Step] = []
        for name, original in reversed(self._load().items()):
            path = self.root / name
            # A card is somebody else's input.
            if not path.resolve().is_relative_to(self.root.resolve()):
                raise ProvisionError(f"{self.file}: {name} is outside {self.root}")
            steps += plan_file(path, original.content, mode=original.mode & 0o777, secret=original.secret)
        return steps + plan_file(self.file, None, secret=True)

    def edited_by_others(self) -> list[Path]:
        """Return the files that hold neither their original nor what their first change made of it."""
        known = {
            self.root / name: {each.written, _digest(each.content)} for name, each in self._load().items()
        }
        return [path for path, digests in known.items() if _digest(content_of(path)) not in digests]

    def _load(self) -> dict[str, _Original]:
        try:
            return msgspec.json.decode(content_of(self.file) or b"{}", type=dict[str, _Original])
        except msgspec.DecodeError as error:
            raise ProvisionError(
                f"{self.file} is damaged ({error}); remove it to go on without undo"
            ) from error
