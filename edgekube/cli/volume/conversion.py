"""Obtain the owner's consent to restart the pods of a volume that gets its first protection."""

import argparse
from collections.abc import Iterable
from contextlib import suppress

from edgekube.api.edge.local_volumes import LocalVolume, VolumeNodeStatus, primary_of, report_of
from edgekube.api.edge.volume_settings import ALLOW_CONVERSION, DELETION_WARNING
from edgekube.api.errors import NotFound
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PODS
from edgekube.api.resource import Key, key_of
from edgekube.cli.confirmation import confirm
from edgekube.cli.session import Session, list_objects
from edgekube.cli.volume.requests import claim_of


def confirm_conversion(
    session: Session, options: argparse.Namespace, *, volumes: Iterable[LocalVolume]
) -> None:
    """Request a confirmation if protecting the volumes restarts running pods, and record it on the claims."""
    plain = list(filter(_needs_consent, volumes))
    claims = {Key(each.spec.claim_namespace, each.spec.claim_name) for each in plain}
    names = [
        str(key_of(pod))
        for namespace in sorted({each.namespace for each in claims})
        for pod in list_objects(session, PODS, namespace)
        if pod.status.phase == "Running"
        and pod.spec.restart_policy not in {"Never", "OnFailure"}
        and any(key in claims for key, _ in pod_claims(pod))
    ]
    warnings = [warning for each in plain if (warning := _space_warning(each))]
    if names:
        warnings.insert(
            0,
            f"These pods restart once, when their volumes are converted for snapshots: {', '.join(names)}. "
            "A large database on an SD card is then down for minutes.",
        )
    warning = " ".join((*warnings, DELETION_WARNING))
    if warnings:
        confirm(options, warning)
    if options.yes or not warnings:
        print(warning)
    session.client.shown_warnings.add(DELETION_WARNING)
    for claim in sorted(claims):
        with suppress(NotFound):
            patch = {"metadata": {"annotations": {ALLOW_CONVERSION: "true"}}}
            session.patch(PERSISTENT_VOLUME_CLAIMS.path(*claim), patch)


def _primary_report(volume: LocalVolume) -> VolumeNodeStatus | None:
    primary = primary_of(volume)
    return report_of(volume, primary.node) if primary else None


def _needs_consent(volume: LocalVolume) -> bool:
    spec = volume.spec
    report = _primary_report(volume)
    is_decided = spec.is_protected and spec.allows_conversion
    return not (is_decided or spec.retention or (report and report.has_snapshots))


def _space_warning(volume: LocalVolume) -> str:
    report = _primary_report(volume)
    if report is None or not report.lacks_room_for_image:
        return ""
    return (
        f"{report.node} has no room to convert {claim_of(volume)}, which needs "
        f"{(report.used_bytes or 0) / 1e6:,.0f} MB a second time and 10% of the disk to spare. Its "
        "protection and the restart wait until you free that space or run `edgekube volume move`."
    )
