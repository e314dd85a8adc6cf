"""Starts restic and rclone in a way that leaves a small server responsive."""

import shutil

from edgekube.lib.debian_packages import install_command
from edgekube.lib.process.expendable import BACKGROUND, SERVICE
from edgekube.lib.process.helper_users import HelperUser, helper_environment
from edgekube.server.backups.settings import BackupError


def background_command(program: str, user: HelperUser, *, is_service: bool = False) -> list[str]:
    """Return the command that runs a program at a low priority, and as an expendable program.

    Raises:
        BackupError: The program is not installed.
    """
    if (path := shutil.which(program)) is None:
        raise BackupError(
            f"backups need the program {program}. Install it on each server: {install_command(program)}"
        )
    return [*(SERVICE if is_service else BACKGROUND), *user.command("nice", path)]


def go_environment(**variables: str) -> dict[str, str]:
    """Return the environment for a Go program that should use little memory."""
    return helper_environment(HOME="/nonexistent", GOGC="20", GOMAXPROCS="2", **variables)
