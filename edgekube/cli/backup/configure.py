"""Implement `edgekube backup configure`, `key` and `disable`."""

import argparse

import msgspec
from msgspec.structs import asdict, replace

from edgekube.api.edge.backups import CONFIGURATION_PATH, BackupConfiguration, Retention
from edgekube.api.errors import NotFound
from edgekube.cli.backup.catalog import allow_long_requests
from edgekube.cli.backup.destination import add_destination_options, read_destination, read_secret
from edgekube.cli.confirmation import confirm
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session, open_server_session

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
        The server tests the destination before it saves the settings. The first time, it also creates the key
        that encrypts all backups. Keep that key outside the cluster, because no backup can be read without
        it.

        A setting that you omit keeps its value. Without arguments, the command prints the settings.
        """,
        examples="""
        # Back up to the disk of another board
        edgekube backup configure sftp://pi@192.168.1.23/mnt/usb/backups --ssh-key backup-ssh

        # Back up every six hours from now on
        edgekube backup configure --schedule '0 */6 * * *'
        """,
    )
    add_destination_options(parser, is_required=False)
    defaults = {each.name: each.default for each in msgspec.structs.fields(BackupConfiguration)}
    parser.add_argument(
        "--key-file",
        metavar="FILE",
        help=(
            "a file with the key of backups that already exist, or `-` for standard input "
            "(default: the current key, or a new one)"
        ),
    )
    parser.add_argument(
        "--schedule", metavar="CRON", help=f"when to take backups, in UTC (default: `{defaults['schedule']}`)"
    )
    parser.add_argument(
        "--verify-schedule",
        metavar="CRON",
        help=f"when to verify backups and delete old ones, in UTC (default: `{defaults['verify_schedule']}`)",
    )
    for name, count in asdict(Retention()).items():
        parser.add_argument(
            f"--keep-{name}", type=int, metavar="N", help=f"{RETENTION_HELP[name]} (default: {count})"
        )


def add_key(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube backup key`."""
    describe(
        parser,
        """
        You need the key to restore a cluster whose servers are lost. Anyone who has the key and the backups
        can read all volumes and Secrets.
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
        The server deletes its backup settings, including the key. The backups stay at the destination.
        """,
        examples="""
        # Stop taking backups
        edgekube backup disable
        """,
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not prompt for confirmation")


def run_configure(options: argparse.Namespace) -> int:
    """Change the backup settings, and print them."""
    with open_server_session(allow_long_requests(options)) as session:
        try:
            current = read_configuration(session)
        except NotFound:
            current = None
        settings = _with_options(current, options)
        has_new_key = not settings.key
        if options.destination or settings != current:
            with Progress("Testing the destination"):
                saved = session.client.send("PUT", CONFIGURATION_PATH, msgspec.to_builtins(settings))
            settings = msgspec.convert(saved, BackupConfiguration)
    print(f"Destination:   {settings.destination.url}")
    print(f"Backups:       {settings.schedule} (UTC)")
    print(f"Verification:  {settings.verify_schedule} (UTC)")
    print(
        f"Retention:     {', '.join(f'{name} {count}' for name, count in asdict(settings.retention).items())}"
    )
    if has_new_key:
        print(f"Key:           {settings.key}")
        print("Store the key outside the cluster now. Without it, you cannot read the backups.")
    return 0


def run_key(options: argparse.Namespace) -> int:
    """Print the key of the backups."""
    with open_server_session(options) as session:
        print(read_configuration(session).key)
    return 0


def run_disable(options: argparse.Namespace) -> int:
    """Turn backups off."""
    with open_server_session(options) as session:
        url = read_configuration(session).destination.url
        warning = (
            f"The server will delete the key of the backups in {url}. Save it with `edgekube backup key`."
        )
        if not options.yes and not confirm(warning):
            return 1
        session.client.request("DELETE", CONFIGURATION_PATH)
    print(f"Backups are turned off. The existing backups stay in {url}.")
    return 0


def read_configuration(session: Session) -> BackupConfiguration:
    """Return the backup settings. Raise NotFound if backups are not configured."""
    return msgspec.convert(session.get(CONFIGURATION_PATH), BackupConfiguration)


def _with_options(current: BackupConfiguration | None, options: argparse.Namespace) -> BackupConfiguration:
    if options.destination:
        destination = read_destination(options)
    elif current is None:
        raise UsageError("backups are not configured yet. Specify a destination, such as /mnt/usb/backups")
    elif options.ssh_key or options.known_hosts or options.region:
        raise UsageError("to change --ssh-key, --known-hosts or --region, specify the destination too")
    else:
        destination = current.destination
    base = current or BackupConfiguration(destination=destination)
    counts = {
        name: count for name in RETENTION_HELP if (count := getattr(options, f"keep_{name}")) is not None
    }
    return replace(
        base,
        destination=destination,
        key=read_secret(options.key_file) if options.key_file else base.key,
        schedule=options.schedule or base.schedule,
        verify_schedule=options.verify_schedule or base.verify_schedule,
        retention=replace(base.retention, **counts),
    )
