"""Implement `edgekube uninstall`, which removes pods, services, settings and data."""

import argparse
import contextlib
import sys
from functools import partial
from pathlib import Path

from edgekube.cli import lab
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.machine import apply_steps
from edgekube.cli.machine.host import need_root
from edgekube.cli.output import add_json_output
from edgekube.cli.parsing import add_dry_run, describe
from edgekube.config.paths import LABS
from edgekube.install import settings
from edgekube.install.local import installation
from edgekube.install.local.uninstall import plan_program_removal, plan_uninstall
from edgekube.install.steps import Action, Step
from edgekube.lib.version import package_version


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command deletes the cluster's keys, state and volumes on this machine, and all labs. It prompts
        for confirmation first. A node stays listed in its cluster until you run `edgekube node remove`.
        To keep the data of a volume, first run `edgekube volume move` or `edgekube backup add`.
        """,
        examples="""
        # Show what would be removed
        sudo edgekube uninstall --dry-run

        # Remove everything
        sudo edgekube uninstall

        # Remove the services, but keep the data
        sudo edgekube uninstall --keep-data
        """,
    )
    parser.add_argument(
        "--keep-data", action="store_true", help="keep settings, state and volumes for the next install"
    )
    add_yes(parser)
    add_dry_run(parser)
    add_json_output(parser)


def run(options: argparse.Namespace) -> None:
    """Remove edgekube from this machine, asking for confirmation before deleting data."""
    need_root("uninstall")
    current = settings.in_effect()
    member = installation.member(current)
    labs = [] if options.keep_data else sorted(path for path in LABS.glob("*") if path.is_dir())
    # The labs stop first, because their programs would create the removed folders in /run again.
    steps: list[Step] = [
        Action(f"remove the test cluster {path.name}", partial(_remove_lab, path)) for path in labs
    ]
    steps += plan_uninstall(current, keep_data=options.keep_data)
    if not options.keep_data:
        steps += plan_program_removal([current.data_dir, *labs])
    deletes = bool(steps) and not options.keep_data and not options.dry_run
    is_only_node = member is not None and current.role == settings.AGENT
    if deletes:
        _confirm(options, current.data_dir, labs=labs, is_only_node=is_only_node)
    apply_steps.apply_steps(steps, options)
    if options.output:
        apply_steps.print_result(steps, options)
    elif deletes:
        if member and is_only_node:
            print(
                "If the cluster still lists this node, run this on a server: edgekube "
                f"node remove {member.node_name}"
            )
        if package_version():
            print("To remove the program as well, run: sudo apt-get purge --autoremove edgekube")


def _confirm(options: argparse.Namespace, data_dir: Path, *, labs: list[Path], is_only_node: bool) -> None:
    """Raise UsageError unless the user agrees to delete the data."""
    owner = "this node's" if is_only_node else "the cluster's"
    warning = f"This deletes {owner} keys, state and volumes in {data_dir}"
    if labs:
        warning += f", and these test clusters: {', '.join(path.name for path in labs)}"
    confirm(options, f"{warning}.", hint="Add --yes to confirm, or add --keep-data.")


def _remove_lab(path: Path) -> None:
    # Standard output is reserved for the list of steps, which may be JSON.
    with contextlib.redirect_stdout(sys.stderr):
        lab.stop_lab(path.resolve(), path.name, keep=False)
    with contextlib.suppress(OSError):
        LABS.rmdir()
