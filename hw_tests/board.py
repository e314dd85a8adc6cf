"""Run shell scripts on a board, over SSH or directly if the tests run on that board.

The board needs a shell and coreutils. Some tests also need sudo.
"""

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
LOCAL = "local"
"""The destination that stands for the machine on which the tests run."""
# The connect timeout matches sshd's LoginGraceTime. Logins that are abandoned sooner pile up on a busy board
# and keep it busy.
SSH = ("ssh", "-oBatchMode=yes", "-oCompression=no", "-oConnectTimeout=120", "-oServerAliveInterval=10")

Result = TypeVar("Result")


def eventually(check: Callable[[], Result], what: str, *, seconds: float, pause: float = 0.5) -> Result:
    """Poll a function until it returns a true value, and return that value.

    Args:
        check: The function to poll.
        what: The awaited condition, for the message if the test fails with a timeout.
        seconds: The timeout.
        pause: The interval between calls, in seconds.
    """
    deadline = time.monotonic() + seconds
    while not (result := check()):
        if time.monotonic() > deadline:
            pytest.fail(f"timed out after {seconds:.0f} s waiting until {what}")
        time.sleep(pause)
    return result


def power_command(template: str, host: str) -> str:
    """Return the shell command of --power-off or --power-on for one board."""
    return template.replace("{host}", shlex.quote(host))


@dataclass(frozen=True)
class Board:
    """An SSH connection to a board under test.

    Attributes:
        destination: The SSH destination, such as `pi@192.168.1.21`, or LOCAL.
        timeout: The time limit for any single operation, in seconds.
    """

    destination: str
    ssh_options: tuple[str, ...]
    timeout: float
    sudo_password: str = field(default="", repr=False)

    @property
    def is_local(self) -> bool:
        return self.destination == LOCAL

    def command(self, script: str) -> list[str]:
        line = f"env LC_ALL=C sh -ec {shlex.quote(script)}"
        if self.is_local:
            return shlex.split(line)
        return [*SSH, *self.ssh_options, "--", self.destination, line]

    def attempt(
        self, script: str, *, seconds: float = 0, root: bool = False
    ) -> "subprocess.CompletedProcess[str]":
        """Run a script on the board and return the result without checking its exit code.

        Args:
            script: The shell script.
            seconds: The script's expected duration, which is added to the timeout.
            root: Run the script through sudo. The test is skipped if the user cannot use sudo.
        """
        if not root:
            return self._execute(script, seconds=seconds)
        self.require_root()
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
            timeout=self.timeout + seconds,
            check=False,
        )

    def run(self, script: str, *, seconds: float = 0, root: bool = False) -> str:
        """Run a script like `attempt` and return its output. Fail the test if the script fails."""
        result = self.attempt(script, seconds=seconds, root=root)
        if result.returncode:
            pytest.fail(
                f"exit code {result.returncode}: {(result.stderr or result.stdout).strip()}\n{script}"
            )
        return result.stdout.strip("\0 \n")

    def read(self, pattern: str) -> str:
        """Return the contents of the board's files that match a glob, or "" if there are none."""
        return self.run(f"cat {pattern} 2>/dev/null || true")

    @property
    def has_root(self) -> bool:
        return self._sudo is not None

    def require_root(self) -> None:
        """Skip the test if the user cannot run commands as root."""
        if not self.has_root:
            pytest.skip("needs root: pass --ask-sudo-password if sudo asks for a password")

    def check_sudo_password(self) -> None:
        """Fail the test if a sudo password was given and sudo rejects it."""
        if self.sudo_password and self._sudo is None:
            pytest.fail(f"sudo refuses the password of {self.destination}", pytrace=False)

    @cached_property
    def _sudo(self) -> str | None:
        """The prefix that runs a command as root, or None if the user cannot do that."""
        if self.run("id -u") == "0":
            return ""
        sudo = "sudo --stdin --prompt=" if self.sudo_password else "sudo --non-interactive"
        return None if self._execute(f"{sudo} true", sends_password=True).returncode else sudo

    @cached_property
    def root_disk(self) -> str:
        """The name of the block device that contains the root file system, or "" if there is none."""
        names = self.attempt('lsblk -snro KNAME "$(findmnt -nvo SOURCE /)"').stdout.split()
        return names[-1] if names else ""

    @property
    def host(self) -> str:
        return self.destination.rpartition("@")[2]

    def disconnect(self) -> None:
        """Close the shared SSH connection, which would hang for a long time after a reboot."""
        if self.is_local:
            return
        subprocess.run(
            [*SSH, *self.ssh_options, "-O", "exit", self.destination], capture_output=True, check=False
        )

    def support_bundle(self) -> str:
        """Return the board's support bundle, or the reason why there is none."""
        try:
            if not self.has_root:
                return "Not collected, because that needs root."
            result = self.attempt("edgekube status --local --support-bundle=-", root=True)
        except (subprocess.TimeoutExpired, pytest.fail.Exception):
            return "Not collected, because the board does not respond."
        return result.stdout or f"Not collected. The command's exit code was {result.returncode}."

    def await_boot_after(self, boot_id: str) -> str:
        """Wait until the board accepts SSH logins after a reboot, and return the new boot ID."""

        def new_boot_id() -> str:
            self.disconnect()
            with contextlib.suppress(subprocess.TimeoutExpired):
                return self.attempt(f"grep -v {boot_id} {BOOT_ID}").stdout.strip()
            return ""

        return eventually(new_boot_id, "the board has booted again", seconds=self.timeout, pause=2)

    def clock_error(self) -> float:
        """Return a lower bound for the board's clock offset from this computer, in seconds.

        The result is positive if the board's clock is ahead.
        """
        before = time.time()
        board_time = float(self.run("date +%s.%N"))
        after = time.time()
        return board_time - min(max(board_time, before), after)
