"""Runs scripts on a board over SSH. The board needs a shell and coreutils, and some tests need sudo."""

import contextlib
import shlex
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import TypeVar

import pytest

BOOT_ID = "/proc/sys/kernel/random/boot_id"
# As long as sshd's LoginGraceTime: logins that were given up earlier pile up on a busy board, and keep it busy.
SSH = ("ssh", "-oBatchMode=yes", "-oCompression=no", "-oConnectTimeout=120", "-oServerAliveInterval=10")

Answer = TypeVar("Answer")


def eventually(check: Callable[[], Answer], what: str, *, seconds: float, pause: float = 0.5) -> Answer:
    """Return the first true answer of `check`; fails naming `what` when there is none in time."""
    deadline = time.monotonic() + seconds
    while not (answer := check()):
        if time.monotonic() > deadline:
            pytest.fail(f"waited {seconds:.0f} s in vain until {what}")
        time.sleep(pause)
    return answer


@dataclass(frozen=True)
class Board:
    """`destination` is ssh's: `pi@192.168.1.21`. `patience` is the seconds that anything may take."""

    destination: str
    ssh_options: tuple[str, ...]
    patience: float
    sudo_password: str = field(default="", repr=False)

    def command(self, script: str) -> list[str]:
        line = f"env LC_ALL=C sh -ec {shlex.quote(script)}"
        return [*SSH, *self.ssh_options, "--", self.destination, line]

    def attempt(
        self, script: str, *, seconds: float = 0, root: bool = False
    ) -> "subprocess.CompletedProcess[str]":
        """Run a script that is expected to take `seconds`.

        With `root`, run it through sudo, or skip the test if the user cannot use sudo.
        """
        if not root:
            return self._execute(script, seconds=seconds)
        if self._sudo is None:
            pytest.skip("needs root: pass --ask-sudo-password if sudo asks for a password")
        # sudo leaves the password on standard input if it does not need one, and the script must not read it.
        quoted = shlex.quote(f"exec < /dev/null; {script}")
        return self._execute(f"{self._sudo} sh -ec {quoted}", seconds=seconds, sends_password=True)

    def _execute(
        self, script: str, *, seconds: float = 0, sends_password: bool = False
    ) -> "subprocess.CompletedProcess[str]":
        # The password goes to standard input, because every user of the board can read a command line.
        return subprocess.run(
            self.command(script),
            input=f"{self.sudo_password}\n" if sends_password else "",
            capture_output=True,
            errors="replace",
            timeout=self.patience + seconds,
            check=False,
        )

    def run(self, script: str, *, seconds: float = 0, root: bool = False) -> str:
        done = self.attempt(script, seconds=seconds, root=root)
        if done.returncode:
            pytest.fail(f"exit code {done.returncode}: {(done.stderr or done.stdout).strip()}\n{script}")
        return done.stdout.strip("\0 \n")

    def read(self, pattern: str) -> str:
        """Return the text of the files that match, "" if there are none."""
        return self.run(f"cat {pattern} 2>/dev/null || true")

    def check_sudo_password(self) -> None:
        """Fail if a password was given and sudo refuses it."""
        if self.sudo_password and self._sudo is None:
            pytest.fail(f"sudo refuses the password of {self.destination}", pytrace=False)

    @cached_property
    def _sudo(self) -> str | None:
        """The prefix that runs a command as root, or None if the user cannot do that."""
        if self.run("id -u") == "0":
            return ""
        sudo = "sudo --stdin --prompt=" if self.sudo_password else "sudo --non-interactive"
        return None if self._execute(f"{sudo} true", sends_password=True).returncode else sudo

    @property
    def host(self) -> str:
        return self.destination.rpartition("@")[2]

    def disconnect(self) -> None:
        """End the shared connection, which would wait long for a board that has gone."""
        subprocess.run(
            [*SSH, *self.ssh_options, "-O", "exit", self.destination], capture_output=True, check=False
        )

    def await_boot_after(self, boot_id: str) -> str:
        """Return the next boot's id, once ssh answers in it."""

        def other() -> str:
            self.disconnect()
            with contextlib.suppress(subprocess.TimeoutExpired):
                return self.attempt(f"grep -v {boot_id} {BOOT_ID}").stdout.strip()
            return ""

        return eventually(other, "the board has booted again", seconds=self.patience, pause=2)

    def clock_error(self) -> float:
        """Return by how many seconds its clock is at least ahead of ours (negative: behind)."""
        before = time.time()
        its = float(self.run("date +%s.%N"))
        after = time.time()
        return its - min(max(its, before), after)
