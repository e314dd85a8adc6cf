"""Implement `edgekube backup configure`, `key` and `disable`."""

import argparse

import msgspec
from msgspec.structs import asdict, replace

from edgekube.api.edge.backups import (
    CONFIGURATION_PATH,
    IN_USE,
    KEY_PATH,
    BackupConfiguration,
    Destination,
    Retention,
)
from edgekube.api.quantity import parse_size
from edgekube.cli.backup.catalog import open_backup_session
from edgekube.cli.backup.destination import add_destination_options, read_destination, read_secret
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session
from edgekube.cli.volume.conversion import confirm_conversion
from edgekube.cli.volume.requests import list_volumes

KEY_REMINDER = "Keep the output of `edgekube backup key` outside the cluster. No backup opens without it."
RETENTION_HELP = {
    "last": "the number of newest backups to keep",
    "daily": "the number of days of which to keep the last backup",
    "weekly": "the number of weeks of which to keep the last backup",
    "monthly": "the number of months of which to keep the last backup",
}


def add_configure(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup configure` and add its arguments."""
    describe(
        parser,
        """
        The server tests the destination before it saves the settings. The schedule and `--keep-last` also
        apply to the local snapshots, which need no destination. The first destination restarts the pods of
        volumes without standby copies once.

        A setting that you omit keeps its value. Without arguments, the command prints the settings.
        """,
        examples="""
        # Back up to the disk of another board
        edgekube backup configure sftp://pi@192.168.1.23/mnt/usb/backups --ssh-key backup-ssh

        # Back up only at night from now on
        edgekube backup configure --schedule '0 3 * * *'
        """,
    )
    add_destination_options(parser)
    add_yes(parser)
    defaults = BackupConfiguration()
    parser.add_argument(
        "--schedule", metavar="CRON", help=f"when to take backups, in UTC (default: `{defaults.schedule}`)"
    )
    parser.add_argument(
        "--verify-schedule",
        metavar="CRON",
        help=f"when to verify backups and delete old ones, in UTC (default: `{defaults.verify_schedule}`)",
    )
    parser.add_argument(
        "--max-size",
        type=_size,
        metavar="SIZE",
        help="the size of all backups at which old ones are deleted or new ones are refused "
        f"(default: {defaults.max_size_bytes / 1e9:g}G)",
    )
    for name, count in asdict(Retention()).items():
        parser.add_argument(
            f"--keep-{name}", type=int, metavar="N", help=f"{RETENTION_HELP[name]} (default: {count})"
        )


def _size(text: str) -> int:
    try:
        return parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def add_key(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup key`."""
    describe(
        parser,
        """
        You need the key to restore a cluster whose servers are lost. Anyone who has the key and the backups
        can read all volumes and Secrets. A CA rotation replaces the key.
        """,
        examples="""
        # Print the key, to copy it into a password manager
        edgekube backup key
        """,
    )


def add_disable(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup disable` and add its arguments."""
    describe(
        parser,
        """
        The existing backups stay at the destination, and the servers keep taking local snapshots.
        """,
        examples="""
        # Stop taking backups
        edgekube backup disable
        """,
    )
    add_yes(parser)


def run_configure(options: argparse.Namespace) -> None:
    """Change the backup settings, and print them."""
    _refuse_namespace(options)
    with open_backup_session(options) as session:
        current = read_configuration(session)
        settings = _with_options(current, options)
        if options.destination:
            volumes = [each for each in list_volumes(session) if not each.spec.is_ephemeral]
            confirm_conversion(session, options, volumes=volumes)
        if options.destination or settings != replace(current, key=""):
            # A change of the schedule must not fill a disk that is unmounted or still being copied.
            query = {} if options.destination else {IN_USE: "true"}
            with Progress("Testing the destination"):
                saved = session.client.send(
                    "PUT", CONFIGURATION_PATH, msgspec.to_builtins(settings), query=query
                )
            settings = msgspec.convert(saved, BackupConfiguration)
    print_configuration(settings)
    if options.destination:
        print(KEY_REMINDER)


def print_configuration(settings: BackupConfiguration) -> None:
    """Print the backup settings, and the result of the last change of the key."""
    print(f"Destination:   {settings.destination.url or 'none, so volumes have no backups'}")
    print(f"Backups:       {settings.schedule} (UTC)")
    print(f"Verification:  {settings.verify_schedule} (UTC)")
    print(
        f"Retention:     {', '.join(f'{name} {count}' for name, count in asdict(settings.retention).items())}"
    )
    print(f"Size limit:    {settings.max_size_bytes / 1e9:g}G")
    if settings.revoked_key and settings.destination.url:
        print("Backups are paused until the server has moved them to a new key.")
    if settings.earlier_url:
        print(f"The backups with the old key stay at {settings.earlier_url} until you delete them.")
    if settings.uncopied_backups:
        print(f"Backups of volumes that could not be copied to the new key: {settings.uncopied_backups}")


def run_key(session: Session, _options: argparse.Namespace) -> None:
    """Print the key of the backups."""
    print(session.client.request("GET", KEY_PATH).decode().strip())


def run_disable(session: Session, options: argparse.Namespace) -> None:
    """Turn backups off."""
    _refuse_namespace(options)
    current = read_configuration(session)
    confirm(options, "Volumes will no longer be backed up.")
    settings = replace(current, destination=Destination(url=""))
    session.client.send("PUT", CONFIGURATION_PATH, msgspec.to_builtins(settings))
    print("The servers now take only local snapshots. The existing backups stay at the destination.")


def _refuse_namespace(options: argparse.Namespace) -> None:
    if options.namespace:
        raise UsageError("the backup settings apply to all namespaces. Run the command without --namespace")


def read_configuration(session: Session) -> BackupConfiguration:
    """Return the backup settings."""
    return msgspec.convert(session.get(CONFIGURATION_PATH), BackupConfiguration)


def _with_options(current: BackupConfiguration, options: argparse.Namespace) -> BackupConfiguration:
    if options.destination:
        destination = read_destination(options)
    elif options.ssh_key or options.known_hosts or options.region:
        raise UsageError("to change --ssh-key, --known-hosts or --region, specify the destination too")
    else:
        destination = current.destination
    counts = {
        name: count for name in RETENTION_HELP if (count := getattr(options, f"keep_{name}")) is not None
    }
    return replace(
        current,
        destination=destination,
        key=read_secret(options.key_file) if options.key_file else "",
        schedule=options.schedule or current.schedule,
        verify_schedule=options.verify_schedule or current.verify_schedule,
        retention=replace(current.retention, **counts),
        max_size_bytes=current.max_size_bytes if options.max_size is None else options.max_size,
    )
