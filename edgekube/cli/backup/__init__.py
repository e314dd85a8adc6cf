"""Implement `edgekube backup`, which configures, takes and restores backups of volumes and of the server.

The servers and the nodes do the work. `configure` sends the settings, `manage` lists, starts, verifies and
deletes backups, and `restore` selects the backup for each claim. `server` restores the server, and
`takeover` does so on a node that holds its snapshot.
`deleted` restores deleted claims and namespaces, and `prune` deletes unused data.
"""

import argparse

from edgekube.cli.commands import API, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("list", "list the local snapshots and the backups", "backup.manage", API),
    Command("add", "take backups now", "backup.manage", API, aliases=("run", "now")),
    Command("restore", "restore volumes, a deleted namespace or the server", "backup.restore", API),
    Command("undo", "undo the last restore of the server", "backup.server", API),
    Command("export", "save the server's state in a local file", "backup.server", API, aliases=("save",)),
    Command("verify", "check that the backups are intact", "backup.manage", API),
    Command("remove", "delete backups, or prune data that no app uses", "backup.manage", API),
    Command("configure", "set the destination, the schedule and the retention", "backup.configure", API),
    Command("disable", "stop sending backups to the destination", "backup.configure"),
    Command("key", "print the key that encrypts the backups", "backup.configure"),
    Command("new-key", "replace a key that was stolen or lost", "backup.new_key", API),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup`."""
    describe(
        parser,
        """
        Each server keeps snapshots of the cluster's objects and keys on its own disk. If you configure a
        destination, edgekube also backs up that state and all local-path volumes there. One key opens
        everything.
        """,
        examples="""
        # Back up to the disk of another board
        edgekube backup configure sftp://pi@192.168.1.23/mnt/usb/backups --ssh-key backup-ssh

        # Return the volume of the claim notes to its newest backup
        edgekube backup restore notes
        """,
    )
