"""Read the state of this machine's last change on trial, which the script `upgrade.sh` records."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.board.boot_folder import MOUNT_POINTS
from edgekube.lib.problems import Problem

FOLDER = Path("/var/lib/edgekube-upgrade")
FILE = FOLDER / "status"
UPDATES_FILE = FOLDER / "updates-status"
"""The final status of the last security updates, which outlasts other changes."""
ROLLBACK_LINK = Path("/etc/systemd/system/multi-user.target.wants/edgekube-rollback.service")
"""The link that enables the rollback at boot. It exists from the start of an upgrade until its end."""
BOOT_CHECK = "edgekube-boot-check.service"
"""The unit that exists until the last change has survived a boot."""
REBOOTING = "rebooting"
SUCCEEDED = "succeeded"
ROLLED_BACK = "rolled-back"
FAILED = "failed"
"""The change ended without a rollback. Only security updates may have changed something by then."""
UPDATES = "updates"
MAX_BYTES = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeStatus:
    """The state of a change to this machine.

    Attributes:
        state: The result, or the current step, such as "installing".
        reason: Why the change did not succeed, or "".
        change_id: The ID that the caller has given to the change, or "".
        kind: "package", "settings", "network" or "updates".
    """

    state: str
    old_version: str
    new_version: str
    reason: str
    change_id: str = ""
    kind: str = "package"

    @property
    def was_interrupted(self) -> bool:
        """Whether a power cut or a reboot has ended the change, which is no evidence against it."""
        return self.reason.startswith("The machine lost power")

    @property
    def has_ended(self) -> bool:
        """Whether the state is final."""
        return self.state in {SUCCEEDED, ROLLED_BACK, FAILED}

    def describe(self) -> str:
        """Return the state and its reason as sentences."""
        outcomes = {
            SUCCEEDED: "has succeeded",
            ROLLED_BACK: "was rolled back",
            FAILED: "has failed" if self.kind == UPDATES else "has failed without changing anything",
        }
        outcome = outcomes.get(self.state, f"is in progress ({self.state})")
        subjects = {
            "settings": "The change of the settings",
            "network": "The change of a network profile",
            UPDATES: "The installation of security updates",
        }
        subject = subjects.get(self.kind, f"The upgrade from {self.old_version} to {self.new_version}")
        return f"{subject} {outcome}. {self.reason}".rstrip()


def is_in_progress() -> bool:
    """Return whether an upgrade or its rollback has started and has not ended."""
    return ROLLBACK_LINK.is_symlink()


def load(file: Path = FILE) -> UpgradeStatus | None:
    """Return the state of the last upgrade, or None if there was none or the file is damaged."""
    try:
        with file.open("rb") as stream:
            lines = stream.read(MAX_BYTES).decode(errors="replace").splitlines()
        fields = dict(line.partition("=")[::2] for line in lines)
        return UpgradeStatus(
            state=fields["state"],
            old_version=fields["from"],
            new_version=fields["to"],
            reason=fields["reason"],
            change_id=fields["id"],
            kind=fields["kind"],
        )
    except (OSError, KeyError):
        return None


def last_rollback(
    file: Path = FILE, *, build: Path = Path("/usr/lib/edgekube/BUILD")
) -> UpgradeStatus | None:
    """Return the last upgrade if it was rolled back, unless another version has been installed since then.

    Args:
        file: The status file.
        build: The file that contains the version of the installed package.
    """
    status = load(file)
    if status is None or status.state != ROLLED_BACK:
        return None
    if status.kind != "package":
        return status
    try:
        return status if build.read_bytes().strip() == status.old_version.encode() else None
    except OSError:
        return None


def find_rollbacks(root: Path = Path("/")) -> Iterator[Problem]:
    """Yield a problem for a change or a trial boot that was rolled back, and for failed security updates."""
    if status := last_rollback(root / FILE.relative_to("/"), build=root / "usr/lib/edgekube/BUILD"):
        yield Problem(reason="UpgradeRolledBack", message=status.describe())
    status = load(root / UPDATES_FILE.relative_to("/"))
    if status and status.state == FAILED:
        yield Problem(reason="SecurityUpdatesFailed", message=status.describe())
    for boot in MOUNT_POINTS:
        with suppress(OSError, ValueError, KeyError, TypeError):
            # See `edgekube.install.firmware.trial.Trial`.
            trial = json.loads((root / boot / "edgekube/trial.json").read_bytes())
            if trial["state"] == "bad" and trial["reason"] != "cancelled":
                yield Problem(
                    reason="TrialBootRolledBack", message=f"The trial boot has failed: {trial['reason']}"
                )
