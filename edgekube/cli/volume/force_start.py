"""Implement `edgekube volume force-start`, which runs on a node and needs no server."""

import argparse
from contextlib import suppress
from pathlib import Path

from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, add_namespace, describe
from edgekube.cli.volume.requests import full_name
from edgekube.config.paths import NODE_RUN
from edgekube.config.waiting_volumes import waiting_volumes
from edgekube.install import settings

WARNING = (
    "This also applies after each boot, until the server or all standby nodes have responded. If another "
    "node has taken over or does so in that time, the app runs twice. When this node reaches the server, it "
    "then sets its data aside, and the app continues without the changes that were made here."
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume force-start`."""
    describe(
        parser,
        f"""
        After a boot, the pods of a volume with standby copies wait for the server or for all standby nodes.
        Run this command as root on the volume's node to start them anyway.

        {WARNING}
        """,
        examples="""
        # Start the pods of all waiting volumes while the server and the standby are off
        sudo edgekube volume force-start
        """,
    )
    parser.add_argument("claim", nargs="?", metavar="CLAIM", help="start only the pods of this claim")
    add_namespace(parser, "start only the pods in this namespace (default: all namespaces)")
    add_yes(parser)


def run(options: argparse.Namespace) -> None:
    """Allow the pods of the selected volumes to start."""
    need_root("volume", "force-start")
    run_dir = Path(str(settings.in_effect().values.get("run-dir", NODE_RUN)))
    selected = [
        each
        for each in waiting_volumes(run_dir)
        if options.namespace in {"", each.namespace}
        and (
            options.claim in {None, each.volume}
            or full_name(options.claim, each.namespace) in {f"{each.namespace}/{each.claim}", each.volume}
        )
    ]
    if not selected:
        raise UsageError(
            "no selected volume on this machine is waiting for a standby node. "
            "To find other causes, run: sudo edgekube status --local"
        )
    names = ", ".join(f"{each.namespace}/{each.claim}" for each in selected)
    confirm(options, f"The pods of {names} will start with the data on this node. {WARNING}")
    for each in selected:
        with suppress(FileNotFoundError):  # The wait may have ended during the prompt.
            each.allow()
    print(f"The pods of {names} may start. Pods that stop when offline still wait.")
