"""Warn about the pods that restart when their volume gets its first protection."""

import argparse
from collections.abc import Iterable

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume, primary_of, report_of
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.cli.confirmation import confirm
from edgekube.cli.session import Session


def confirm_conversion(
    session: Session, options: argparse.Namespace, *, volumes: Iterable[LocalVolume]
) -> None:
    """Request a confirmation if protecting the volumes restarts running pods."""
    claims = {Key(each.spec.claim_namespace, each.spec.claim_name) for each in filter(_is_plain, volumes)}
    names = [
        str(key_of(pod))
        for namespace in sorted({each.namespace for each in claims})
        for pod in msgspec.convert(session.get(PODS.path(namespace))["items"], list[core_v1.Pod])
        if pod.status.phase == "Running"
        and pod.spec.restart_policy not in {"Never", "OnFailure"}
        and any(key in claims for key, _ in pod_claims(pod))
    ]
    if names:
        warning = (
            f"These pods restart once, when their volumes are converted for snapshots: {', '.join(names)}. "
            "A large database on an SD card is then down for minutes."
        )
        confirm(options, warning)
        if options.yes:
            print(warning)


def _is_plain(volume: LocalVolume) -> bool:
    primary = primary_of(volume)
    report = report_of(volume, primary.node) if primary else None
    return not (volume.spec.is_protected or volume.spec.is_ephemeral or (report and report.has_snapshots))
