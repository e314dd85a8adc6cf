"""Implement `edgekube backup`, which configures, takes and restores backups of volumes and of the server.

The servers and the nodes do the work. `configure` sends the settings, `manage` lists, starts, verifies and
deletes backups, and `restore` selects the backup for each claim.
"""

import argparse

from edgekube.cli.commands import LINUX, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command(
        "configure", "set the destination, the schedule and the retention of backups", "backup.configure"
    ),
    Command("key", "print the key that encrypts the backups", "backup.configure"),
    Command("disable", "stop taking backups", "backup.configure"),
    Command("list", "list the backups", "backup.manage"),
    Command("run", "take backups now", "backup.manage"),
    Command("verify", "check that the backups are intact", "backup.manage"),
    Command("remove", "delete the backups of a deleted volume", "backup.manage"),
    Command("restore", "replace the data of volumes with their backups", "backup.restore"),
    Command("restore-server", "restore the server on a new machine", "backup.restore_server", needs=LINUX),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup`."""
    describe(
        parser,
        """
        edgekube backs up all local-path volumes and the server's state on a schedule. restic encrypts the
        backups, and stores them in a directory of the server, on an SFTP server or in an S3 bucket.
        """,
        examples="""
        # Back up every night to the disk of another board
        edgekube backup configure sftp://pi@192.168.1.23/mnt/usb/backups --ssh-key backup-ssh

        # Return the volume of the claim notes to its newest backup
        edgekube backup restore notes
        """,
    )
