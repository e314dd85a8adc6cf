"""Implement `edgekube volume`, which lists, moves and recovers local-path volumes."""

import argparse

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.cli.cluster.volume_requests import Action, find_volume, send_request, wait_for_result
from edgekube.cli.confirmation import confirm
from edgekube.cli.parsing import describe, duration, node_name
from edgekube.cli.session import Session, open_server_session
from edgekube.cli.terminal import escape_controls


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume`."""
    describe(
        parser,
        """
        The data of a local-path volume is on one node. If that data is lost, the volume's pods wait until you
        use the standby copy, restore a backup, or start with an empty volume.
        """,
        examples="""
        # Move the volume of the claim db to the node pi3
        edgekube volume move db --to pi3
        """,
    )


def add_move(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume move`."""
    describe(
        parser,
        """
        The data is copied while the pods run. The pods are then deleted, the last changes are copied, and the
        workload creates new pods on the other node. No data is lost. Both nodes must be online.
        """,
        examples="""
        # Move a volume to the node pi3
        edgekube volume move db --namespace shop --to pi3
        """,
    )
    _add_request_arguments(parser)


def add_use_standby(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume use-standby`."""
    describe(
        parser,
        """
        The changes since the last copy are lost. If the volume's node still has the data, use
        `edgekube volume move` instead, which loses nothing.
        """,
        examples="""
        # Continue with the standby copy after a node has got a blank SD card
        edgekube volume use-standby db --namespace shop
        """,
    )
    _add_request_arguments(parser)
    _add_yes(parser)


def add_start_empty(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume start-empty`."""
    describe(
        parser,
        """
        Use this command if the data is lost and the application can do without it. The empty volume also
        replaces the standby copies.
        """,
        examples="""
        # Let the pods of a lost cache start again
        edgekube volume start-empty cache --namespace shop
        """,
    )
    _add_request_arguments(parser)
    _add_yes(parser)


def _add_request_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("claim", metavar="CLAIM", help="the name of the PersistentVolumeClaim")
    parser.add_argument(
        "--to",
        type=node_name,
        default="",
        metavar="NODE",
        help="the node on which pods use the volume afterward (default: the server selects one)",
    )
    parser.add_argument(
        "--timeout",
        type=duration,
        default=0.0,
        metavar="DURATION",
        help="how long to wait for the result, or 0 for no limit",
    )


def _add_yes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-y", "--yes", action="store_true", help="do not prompt for confirmation")


def run_move(options: argparse.Namespace) -> int:
    """Move a volume to another node."""
    with open_server_session(options) as session:
        _perform(session, find_volume(session, options.claim), action="Move", options=options)
    return 0


def run_use_standby(options: argparse.Namespace) -> int:
    """Continue with the standby copy of a volume."""
    return _replace_data(options, "UseStandby", warning="The changes since the last copy will be lost.")


def run_start_empty(options: argparse.Namespace) -> int:
    """Continue with an empty volume."""
    return _replace_data(options, "StartEmpty", warning="The volume and its standby copies will be empty.")


def _replace_data(options: argparse.Namespace, action: Action, *, warning: str) -> int:
    with open_server_session(options) as session:
        volume = find_volume(session, options.claim)
        if not options.yes and not confirm(warning):
            return 1
        _perform(session, volume, action=action, options=options)
    return 0


def _perform(session: Session, volume: LocalVolume, *, action: Action, options: argparse.Namespace) -> None:
    request_id = send_request(session, volume, action=action, node=options.to)
    message = wait_for_result(session, volume, request_id=request_id, timeout_seconds=options.timeout)
    print(escape_controls(message))
