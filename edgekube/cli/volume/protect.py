"""Implement `edgekube volume protect` and `unprotect`, which set the annotations of claims."""

import argparse
import math
import time
from collections.abc import Mapping, Sequence

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.volume_settings import (
    ALLOW_CONVERSION,
    ANNOTATIONS,
    annotation_mistakes,
)
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS
from edgekube.api.kinds.edgekube_v1 import VOLUME_SUMMARIES, VolumeSummary
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session, list_objects
from edgekube.cli.terminal import escape_controls
from edgekube.cli.volume.conversion import confirm_conversion
from edgekube.cli.volume.requests import (
    POLL_SECONDS,
    VolumeError,
    add_claim,
    claim_of,
    find_claim,
    volume_of,
    with_siblings,
)

OBSTACLE_SECONDS = 20.0
"""The time for which an obstacle must last before the command gives up. Nodes retry a failed copy."""


def add_protect(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume protect`."""
    describe(
        parser,
        """
        The command also protects the other volumes of the claim's pods, and waits for the first copies. If a
        volume has had neither copies nor backups, its pods restart once.

        The settings are annotations of the claims, such as `edgekube.io/copies`, which you can also put in a
        manifest. A setting that you omit keeps its value.
        """,
        examples="""
        # Keep a copy of the claim db on a second node
        edgekube volume protect db --namespace shop

        # Update the copy every minute
        edgekube volume protect db --interval 1m
        """,
    )
    add_claim(parser)
    parser.add_argument(
        "--copies", type=int, metavar="N", help="the number of nodes that hold the data (default: 2)"
    )
    add_duration(parser, "--interval", text="the time between two copies (default: 5m)")
    add_duration(
        parser,
        "--max-copy-age",
        text="the oldest copy that an automatic failover uses (default: derived from the interval)",
    )
    add_duration(parser, "--timeout", default=0.0, text="how long to wait for the copies, or 0 for no limit")
    add_yes(parser)


def add_unprotect(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume unprotect`."""
    describe(
        parser,
        """
        The command undoes `edgekube volume protect`, also for the other volumes of the claim's pods. The pods
        keep running, and backups continue.
        """,
        examples="""
        # Keep the data of the claim db on one node only
        edgekube volume unprotect db --namespace shop
        """,
    )
    add_claim(parser)
    add_yes(parser)


def run_protect(session: Session, options: argparse.Namespace) -> None:
    """Request standby copies, and wait until they exist."""
    if options.copies == 1:
        raise UsageError(
            "--copies counts the volume's own node too. For no standby, run: edgekube volume unprotect"
        )
    volumes = with_siblings(session, volume_of(session, find_claim(session, options.claim)))
    copies = max(2, *(each.spec.copies for each in volumes)) if options.copies is None else options.copies
    annotations = {ANNOTATIONS["copies"]: str(copies)}
    for parameter, seconds in (("copyInterval", options.interval), ("maxCopyAge", options.max_copy_age)):
        if seconds is not None:
            annotations[ANNOTATIONS[parameter]] = f"{seconds:.0f}s"
    if mistake := next(annotation_mistakes(annotations), ""):
        raise UsageError(mistake)
    confirm_conversion(session, options, volumes=volumes)
    for volume in volumes:
        _annotate(session, volume, annotations=annotations)
    for summary in _wait_for_copies(session, volumes, count=copies - 1, timeout_seconds=options.timeout):
        nodes = ", ".join(each.node for each in summary.copies)
        print(f"{summary.metadata.namespace}/{summary.metadata.name} has a standby copy on {nodes}.")
        for problem in summary.problems:
            print(escape_controls(f"  It {problem.summary}. {problem.message}"))


def run_unprotect(session: Session, options: argparse.Namespace) -> None:
    """Request that only the primary holds the data."""
    volumes = with_siblings(session, volume_of(session, find_claim(session, options.claim)))
    names = ", ".join(map(claim_of, volumes))
    confirm(options, f"The standby copies of {names} will be deleted.")
    annotations: dict[str, str | None] = dict.fromkeys((*ANNOTATIONS.values(), ALLOW_CONVERSION))
    # Without its own value, a claim could keep the protection of its class, or the one that it had before.
    annotations[ANNOTATIONS["copies"]] = "1"
    for volume in volumes:
        _annotate(session, volume, annotations=annotations)
    print(f"The standby nodes delete their copies of {names}.")


def _claim_path(volume: LocalVolume) -> str:
    return PERSISTENT_VOLUME_CLAIMS.path(volume.spec.claim_namespace, volume.spec.claim_name)


def _annotate(session: Session, volume: LocalVolume, *, annotations: Mapping[str, str | None]) -> None:
    session.patch(_claim_path(volume), {"metadata": {"annotations": annotations}})


def copy_obstacle(summary: VolumeSummary, count: int) -> str:
    """Return why a volume does not get `count` working standby copies, or "" if nothing prevents that."""
    is_copying = len(summary.standby_nodes) >= count
    for each in summary.problems:
        is_unrelated = each.reason.startswith("Backup") or each.reason == "StandbyNotReady"
        if not is_unrelated and not (each.reason == "CopyMissing" and is_copying):
            return f"{summary.metadata.name} {each.summary}. {each.message}"
    return ""


def _wait_for_copies(
    session: Session, volumes: Sequence[LocalVolume], *, count: int, timeout_seconds: float
) -> list[VolumeSummary]:
    names = {each.metadata.name for each in volumes}
    hint = (
        "The settings are saved, and the server keeps trying. To see the progress, run: edgekube volume list"
    )
    obstacle = ""
    clear_at = time.monotonic()
    with Progress("Waiting for the first copy") as progress:
        for attempt in poll(timeout_seconds or math.inf, interval=POLL_SECONDS, note=hint):
            with attempt:
                listed = list_objects(session, VOLUME_SUMMARIES, volumes[0].spec.claim_namespace)
                summaries = [each for each in listed if each.volume in names]
                obstacle = next(filter(None, (copy_obstacle(each, count) for each in summaries)), "")
                if len(summaries) < len(names):
                    obstacle = "a claim no longer exists."
                if not obstacle and all(len(each.copies) >= count for each in summaries):
                    return summaries
            progress.update(str(attempt.outage or obstacle))
            if attempt.outage or not obstacle:
                clear_at = time.monotonic()
            elif time.monotonic() - clear_at >= OBSTACLE_SECONDS:
                break
    raise VolumeError(f"{obstacle or 'the first copy is not complete yet.'} {hint}")
