"""Implement `edgekube backup new-key`. `edgekube.server.backups.key_change` describes the steps."""

# ruff: noqa: PLC0415 - the server's modules need Linux

import argparse

from edgekube.api.edge.backups import KEY_PATH
from edgekube.cli.admin.certificate import run_rotate_ca
from edgekube.cli.backup.catalog import open_backup_session
from edgekube.cli.backup.configure import KEY_REMINDER, print_configuration, read_configuration
from edgekube.cli.backup.server import server_paths
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.machine.server_directory import add_server_directory
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress, poll
from edgekube.config.paths import ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.filesystem.files import write_atomic

TIMEOUT_SECONDS = 600.0
WARNING = (
    "The old key opens snapshots that contain the CAs, so all CAs, kubeconfigs and tokens will be replaced "
    "too. Remove stolen nodes first.\nBackups pause while the server copies those of the volumes to the new "
    "key. The destination needs room for these copies and for one more full backup."
)


def add_new_key(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup new-key` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on a server after the key or a node was stolen. The old key and the
        passwords of removed nodes can then neither read nor forge later backups. The command also rotates
        the CAs without an overlap, and copies the backups of the volumes to the new key.

        If the server's key is missing or damaged, the command only creates another one.
        """,
        examples="""
        # Replace the key
        sudo edgekube backup new-key
        """,
    )
    add_server_directory(parser)
    add_yes(parser)


def run_new_key(options: argparse.Namespace) -> None:
    """Replace a stolen or lost backup key."""
    paths = server_paths(options)
    from edgekube.server.security.server_files import BACKUP_KEY, SECRET_FILES, write_file
    from edgekube.server.snapshots.restore import has_backup_key

    if has_backup_key(paths):
        rotation = {"overlap": 0.0, "finish": False, "timeout": TIMEOUT_SECONDS}
        _replace(
            paths, argparse.Namespace(**vars(options) | rotation | {"kubeconfig": str(paths.kubeconfig)})
        )
        return
    write_file(paths.root, BACKUP_KEY, SECRET_FILES[BACKUP_KEY]())
    print(f"Created a new key. Earlier backups of the server still need the old one.\n{KEY_REMINDER}")
    print("If the old key was stolen, run this command again.")
    if mirror_exists(paths.member):
        print("To give all servers the same key again, run: sudo edgekube admin certificate rotate-ca")


def _replace(paths: ServerPaths, options: argparse.Namespace) -> None:
    from edgekube.server.backups.destination import key_id
    from edgekube.server.security import ca_rotation
    from edgekube.server.snapshots.archive import read_key

    # The thief may know the next key of that rotation, so the backups must not move to it.
    if (rotation := ca_rotation.load(paths.root)) and rotation.phase is not ca_rotation.Phase.COMPLETE:
        raise UsageError(
            "a CA rotation is in progress. First run: sudo edgekube admin certificate rotate-ca --finish"
        )
    confirm(options, WARNING)
    key = read_key(paths.backup_key).hex()
    kept = paths.root / f"old-backup-{key_id(key)}.key"
    write_atomic(kept, f"{key}\n".encode(), mode=0o600)
    print(f"The old key is in {kept}.", flush=True)
    with open_backup_session(options) as session:
        session.client.request("DELETE", KEY_PATH)
    run_rotate_ca(options)
    with Progress("Copying the backups"):
        note = "The key was replaced, and the server copies the backups by itself."
        for attempt in poll(TIMEOUT_SECONDS, interval=2.0, note=note, tolerated=(EdgekubeError,)):
            with attempt, open_backup_session(options) as session:
                configuration = read_configuration(session)
                if not (configuration.revoked_key and configuration.destination.url):
                    break
        else:
            raise UsageError(
                "the key was replaced, but the server has not copied all backups yet. It continues by "
                "itself. Follow it with `edgekube status` and `edgekube backup configure`"
            )
    print_configuration(configuration)
