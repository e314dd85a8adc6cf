"""Defines the entries of the catalog of problems, and fills in their placeholders."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from edgekube.lib.problems import Severity

PLACEHOLDER = re.compile(r"\{(\w+)\}")
LOCAL_STATUS = "sudo edgekube status --local"
READ_LOG = "To find the cause, read the log:"
LOG_COMMAND = "{log_command}"
"""A process only writes to stderr, so `edgekube status` on its machine provides this value."""
DISK_REMEDY = (
    "If the disk is full, delete files. If it is read-only or has errors, reboot, and replace the SD card if "
    "the problem returns. Show the free space and the kernel's errors:"
)
DISK_COMMAND = "sudo df -h {path}; sudo dmesg --level=crit,err | tail"


class Fix(NamedTuple):
    """What the owner should do. If there is a shell command, the remedy's last sentence introduces it."""

    remedy: str
    command: str = ""

    def filled(self, values: Mapping[str, str]) -> "Fix":
        """Return a copy with values in place of placeholders such as `{path}`. A missing one becomes PATH.

        In the command, values are quoted for the shell. The exception is a placeholder whose name ends with
        `command`, which stands for a whole command line. Nodes cannot send such a value to the server, so use
        one for every command of an agent that deletes, installs or approves something.
        """

        def text(match: re.Match[str]) -> str:
            return values.get(match[1], match[1].upper())

        def argument(match: re.Match[str]) -> str:
            return text(match) if match[1].endswith("command") else shlex.quote(text(match))

        remedy = PLACEHOLDER.sub(text, self.remedy)
        if any(name.endswith("command") and name not in values for name in PLACEHOLDER.findall(self.command)):
            return Fix(f"{remedy.rstrip(':.')}. To get the command, run:", LOCAL_STATUS)
        return Fix(remedy, PLACEHOLDER.sub(argument, self.command))


REBOOT = "sudo reboot"
FIX_AND_REBOOT = f"sudo edgekube status --fix && {REBOOT}"
BOOT_FILE_FIXES = {
    "RebootPending": Fix("The boot files are already correct. Reboot:", REBOOT),
    "BootFileNotRead": Fix("Make the same change on the device that the board boots from, such as USB."),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """The text for one reason. `remedy` and `command` are the parts of its default `Fix`.

    Attributes:
        is_external: Whether a machine's failure is caused by something that an upgrade does not change, such
            as the owner's files, another program or the network. See `Problem.fails_gate`.
        title: A short label for the tile and the history of a node, such as "Too hot".
        summary: The words that follow the subject, such as "is too hot".
        docs: The section of docs/troubleshooting that explains the problem.
        variants: More specific fixes, which `Problem.variant` selects.
    """

    severity: Severity = "Critical"
    is_external: bool = False
    title: str = ""
    summary: str
    remedy: str = ""
    command: str = ""
    docs: str
    variants: Mapping[str, Fix] = field(default_factory=dict)

    def fix(self, variant: str) -> Fix:
        """Return the fix of a variant, or the default one if there is no such variant."""
        return self.variants.get(variant) or Fix(self.remedy, self.command)
