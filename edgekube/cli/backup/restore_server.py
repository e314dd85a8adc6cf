"""Implement `edgekube backup restore-server`, which needs only the backups and their key."""

import argparse
import asyncio
import tempfile
from pathlib import Path

from edgekube.cli.backup.catalog import SHORT_ID_LENGTH
from edgekube.cli.backup.destination import add_destination_options, read_destination, read_secret
from edgekube.cli.machine import snapshot
from edgekube.cli.output import print_table
from edgekube.cli.parsing import describe
from edgekube.cli.progress import Progress
from edgekube.lib.clock import format_time

MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - holds a private directory, so that the key is not written to a disk


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup restore-server` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on the new server, before `edgekube install`. It downloads the newest backup
        of the server, and restores it like `edgekube snapshot restore`.

        When the server and the nodes are running again, restore the volumes with `edgekube backup restore`.
        """,
        examples="""
        # Restore the server from a USB disk
        sudo edgekube backup restore-server /mnt/usb --key-file backup.key --data-dir /var/lib/edgekube
        """,
    )
    add_destination_options(parser)
    parser.add_argument(
        "--key-file",
        required=True,
        metavar="FILE",
        help="a file with the output of `edgekube backup key`, or `-` for standard input",
    )
    parser.add_argument(
        "--backup", default="", metavar="ID", help="the backup to restore (default: the newest)"
    )
    parser.add_argument("--list", action="store_true", help="only list the backups of the server")
    snapshot.add_restore_options(parser)


def run(options: argparse.Namespace) -> int:
    """Replace the state of the server on this machine with a backup."""
    from edgekube.server.backups import destination as backups  # noqa: PLC0415 - needs Linux

    destination = read_destination(options)
    key = read_secret(options.key_file)
    if options.list:
        records = asyncio.run(backups.list_server_backups(destination, key))
        print_table(
            ["BACKUP", "TIME"],
            [[each.snapshot[:SHORT_ID_LENGTH], format_time(each.time)] for each in records],
        )
        return 0
    with Progress("Downloading the backup"):
        record, files = asyncio.run(backups.download_server_backup(destination, key, backup=options.backup))
    with tempfile.TemporaryDirectory(dir=MEMORY_FOLDER) as folder:
        for name, content in files.items():
            Path(folder, name).write_bytes(content)
        return snapshot.restore_file(
            options,
            Path(folder, backups.SNAPSHOT_FILE),
            key_file=Path(folder, backups.KEY_FILE),
            source=f"the backup {record.snapshot[:SHORT_ID_LENGTH]} from {format_time(record.time)}",
        )
