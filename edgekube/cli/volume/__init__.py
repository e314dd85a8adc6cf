"""Implement `edgekube volume`.

Read `requests` first. It finds a claim's volume and requests actions on it, for the other modules.
"""

import argparse

from edgekube.cli.commands import LINUX, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("list", "list the local volumes with their copies and backups", "volume.manage"),
    Command("protect", "keep a standby copy of a volume on another node", "volume.protect"),
    Command("unprotect", "delete the standby copies of a volume", "volume.protect"),
    Command("import", "replace the files of a volume with a directory or an archive", "volume.transfer"),
    Command("export", "copy the files of a volume to this computer", "volume.transfer"),
    Command("move", "move a volume and its pods to another node", "volume.manage"),
    Command(
        "force-start", "start pods that wait for a standby node after a boot", "volume.force_start", LINUX
    ),
    Command("use-standby", "replace a volume's lost data with its standby copy", "volume.manage"),
    Command("use-data", "select a node's data after a restore of the server", "volume.held_data"),
    Command("start-empty", "replace a volume's lost data with an empty directory", "volume.manage"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume`."""
    describe(
        parser,
        """
        The data of a local-path volume is on one node. If that data is lost, the volume's pods wait until you
        use the standby copy, restore a backup, or start with an empty volume.
        """,
        examples="""
        # Show how each volume is protected
        edgekube volume list

        # Move the volume of the claim db to the node pi3
        edgekube volume move db --to pi3
        """,
    )
