"""`edgekube uninstall`: remove pods, services, settings and data from this machine."""

import argparse
import sys

from edgekube.app import installation
from edgekube.app.uninstall import plan_uninstall
from edgekube.cli import changes
from edgekube.cli.machine import need_root
from edgekube.cli.parsing import UsageError
from edgekube.provision import settings


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument(
        "--keep-data", action="store_true", help="keep settings, state and volumes for the next install"
    )
    parser.add_argument("-y", "--yes", action="store_true", help="delete the data without asking")
    changes.add(parser)


def run(options: argparse.Namespace) -> int:
    """Remove what is there."""
    need_root("uninstall")
    current = settings.in_effect()
    member = installation.member(current)
    steps = plan_uninstall(current, keep_data=options.keep_data)
    deletes = bool(steps) and not options.keep_data and not options.dry_run
    if deletes and not options.yes:
        warning = f"uninstall deletes the keys, the state and the volumes in {current.data_dir}"
        if not sys.stdin.isatty():
            raise UsageError(f"{warning}; add --yes, or --keep-data")
        print(f"{warning}. Continue? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
            return 1
    changes.carry_out(steps, options)
    if options.output:
        changes.print_json(steps)
    elif deletes:
        if member is not None and current.role == settings.AGENT:
            print(f"the cluster still lists this node; there: edgekube board remove {member.node_name}")
        if installation.package_version():
            print("to remove the program as well: sudo apt-get purge --autoremove edgekube")
    return 0
