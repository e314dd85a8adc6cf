"""Implement `edgekube volume list`, `move`, `use-standby` and `start-empty`."""

import argparse
from collections.abc import Collection, Iterable, Iterator

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.kinds.edgekube_v1 import VOLUME_SUMMARIES, VolumeSummary
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.names import require_namespace
from edgekube.cli.output import TABLE, add_output, format_cell, print_listing, table_rows
from edgekube.cli.parsing import add_all_namespaces, add_namespace, describe
from edgekube.cli.problem_list import drop_silenced
from edgekube.cli.session import Session, list_objects
from edgekube.cli.terminal import escape_controls
from edgekube.cli.volume.held_data import print_unclaimed
from edgekube.cli.volume.requests import (
    Action,
    add_claim,
    add_replacement_options,
    add_request_options,
    find_claim,
    send_request,
    sibling_warning,
    volume_of,
    wait_for_result,
    with_siblings,
)
from edgekube.cli.volume.retained import retained_rows


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume list`."""
    describe(
        parser,
        """
        Each row is a claim with a local-path volume. COPY and BACKUP are the ages of the standby copy and of
        the newest backup. A copy is `current` if a recent check found no change since it was made.
        """,
        examples="""
        # List the volumes of all namespaces
        edgekube volume list
        """,
    )
    add_namespace(parser, "list only the volumes in this namespace (default: all namespaces)")
    add_all_namespaces(parser)
    parser.add_argument("claim", nargs="?", metavar="CLAIM", help="list only this claim")
    add_output(parser, "wide")


def add_move(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume move`."""
    describe(
        parser,
        """
        The data is copied while the pods run. The pods are then stopped, the last changes are copied, and the
        workload creates new pods on the other node. The other volumes of those pods move too. No data is
        lost. Both nodes must be online.
        """,
        examples="""
        # Move a volume to the node pi3
        edgekube volume move db --namespace shop --to pi3
        """,
    )
    add_claim(parser)
    add_request_options(parser)


def add_use_standby(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume use-standby`."""
    describe(
        parser,
        """
        The other volumes of its pods use their copies too, so that all return to the same moment.

        The changes since the last copy are lost. If the volume's node still has the data, use
        `edgekube volume move` instead, which loses nothing.
        """,
        examples="""
        # Continue with the standby copy after a node has received a blank SD card
        edgekube volume use-standby db --namespace shop
        """,
    )
    add_claim(parser)
    add_request_options(parser)
    add_yes(parser)


def add_start_empty(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume start-empty`."""
    describe(
        parser,
        """
        Use this command if the data is lost and the application can do without it. The empty volume also
        replaces the standby copies. If a copy of the lost data exists, add `--discard-standby`.
        """,
        examples="""
        # Let the pods of a lost cache start again
        edgekube volume start-empty cache --namespace shop
        """,
    )
    add_claim(parser)
    add_replacement_options(parser)


def run_list(session: Session, options: argparse.Namespace) -> None:
    """Print the table of volumes, followed by their problems."""
    namespace = "" if options.claim else options.namespace
    table = session.get_permitted(VOLUME_SUMMARIES.path, namespace, accept=TABLE, includeObject="Object")
    table["rows"] = [*(table["rows"] or ()), *retained_rows(session, namespace, table=table)]
    if options.claim:
        name = find_claim(session, options.claim).volume
        table["rows"] = [row for row in table["rows"] if row["object"]["volume"] == name]
    elif options.namespace and not table["rows"]:
        require_namespace(session, options.namespace)
    items = [row["object"] for row in table["rows"]]
    header, rows = table_rows(table, wide=options.output == "wide", namespace=True)
    drop_silenced(session, items)
    for item, cells in zip(items, rows, strict=True):
        cells[header.index("PROBLEMS")] = format_cell([each["reason"] for each in item.get("problems", ())])
    print_listing(options, items, header, rows, empty="No selected claim has a local-path volume.")
    if options.output not in {"json", "yaml"}:
        for summary in msgspec.convert(items, list[VolumeSummary]):
            for note in _notes(summary):
                print(f"\n{escape_controls(note)}")
        if not options.claim:
            print_unclaimed(session, namespace)


def _notes(summary: VolumeSummary) -> Iterator[str]:
    claim = f"{summary.metadata.namespace}/{summary.metadata.name}"
    if summary.progress:
        yield f"{claim}: {summary.progress}"
    for each in summary.problems:
        yield "\n  ".join(filter(None, (f"{claim} {each.summary}.", each.message, each.remedy, each.command)))
    for location in summary.set_aside:
        yield f"{claim} has other data that was set aside in {location}"


def describe_protection(summary: VolumeSummary, *, without: Collection[str] = ()) -> str:
    """Return a phrase that lists a volume's backup and its copies, except those on the nodes in `without`."""
    parts = [
        f"a copy on {each.node}" + (f" from {each.time}" if each.time else "")
        for each in summary.copies
        if each.node not in without
    ]
    unconfirmed = set(summary.standby_nodes).difference(without, (each.node for each in summary.copies))
    parts += [f"an incomplete or older copy on {node}" for node in sorted(unconfirmed)]
    if summary.backup_time:
        parts.append(f"a backup from {summary.backup_time}")
    return " and ".join(parts) or "no copy and no backup"


def run_move(session: Session, options: argparse.Namespace) -> None:
    """Move a volume to another node."""
    _perform(session, options, action="Move")


def run_use_standby(session: Session, options: argparse.Namespace) -> None:
    """Continue with the standby copy of a volume."""
    _perform(
        session,
        options,
        action="UseStandby",
        warning="The changes since the last copy will be lost in each volume.",
    )


def run_start_empty(session: Session, options: argparse.Namespace) -> None:
    """Continue with an empty volume."""
    _perform(
        session, options, action="StartEmpty", warning="The volume and its standby copies will be empty."
    )


def missing_copy_warning(volume: LocalVolume, summaries: Iterable[VolumeSummary]) -> str:
    """Return a further line if another volume of the same pod may be unable to follow this one, or ""."""
    claims = ", ".join(
        each.metadata.name for each in summaries if each.volume != volume.metadata.name and not each.copies
    )
    return claims and (
        f"\nThe pod may then wait until you restore or move the claims without a complete copy: {claims}. "
        "The app gets data from different moments in that case."
    )


def _perform(session: Session, options: argparse.Namespace, *, action: Action, warning: str = "") -> None:
    """Request an action, and print its result. An action with a `warning` needs a confirmation."""
    volume = volume_of(session, find_claim(session, options.claim))
    if warning:
        affected = with_siblings(session, volume) if action == "UseStandby" else [volume]
        summaries = [
            each
            for each in list_objects(session, VOLUME_SUMMARIES, volume.spec.claim_namespace)
            if any(each.volume == other.metadata.name for other in affected)
        ]
        facts = "".join(
            f"The volume of {each.metadata.name} is {each.status} on {each.node}."
            f" It has {describe_protection(each)}.\n"
            for each in summaries
        )
        caveat = (
            sibling_warning(volume) if action == "StartEmpty" else missing_copy_warning(volume, summaries)
        )
        confirm(options, facts + warning + caveat)
    request_id = send_request(session, volume, action=action, options=options)
    message = wait_for_result(session, volume, request_id=request_id, timeout_seconds=options.timeout)
    print(escape_controls(message))
