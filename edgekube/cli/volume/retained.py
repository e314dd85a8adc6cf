"""Add the volumes of deleted claims to `edgekube volume list`.

The server has no VolumeSummary for them, because the users of a new namespace with that name could read it.
"""

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume, VolumeRetention, primary_of, used_bytes_of
from edgekube.api.errors import Forbidden
from edgekube.api.kinds.edgekube_v1 import VolumeSummary
from edgekube.api.types import meta_v1
from edgekube.cli.session import Session
from edgekube.cli.volume.requests import list_volumes
from edgekube.lib.json_types import JsonObject


def retained_rows(session: Session, namespace: str, *, table: JsonObject) -> list[JsonObject]:
    """Return a row of the table of VolumeSummaries for each retained volume in one namespace, or in all."""
    try:
        volumes = list_volumes(session)
    except Forbidden:
        return []
    return [
        _row(_summarize(each, each.spec.retention), table)
        for each in volumes
        if each.spec.retention and namespace in {"", each.spec.claim_namespace}
    ]


def _summarize(volume: LocalVolume, retention: VolumeRetention) -> VolumeSummary:
    name = volume.metadata.name
    period = "until you prune it"
    if retention.hours is not None:
        period = f"for {max(retention.hours - volume.status.retained_hours, 0)} more hours"
    return VolumeSummary(
        metadata=meta_v1.ObjectMeta(namespace=volume.spec.claim_namespace, name=volume.spec.claim_name),
        volume=name,
        node=primary.node if (primary := primary_of(volume)) else "",
        status="Retained",
        progress=f"The claim was deleted at {retention.since}, and its data is kept {period}. "
        f"To restore it, run: edgekube backup restore {name}",
        used_bytes=used_bytes_of(volume),
        standby_nodes=tuple(each.node for each in volume.spec.placements if each.role == "Standby"),
    )


def _row(summary: VolumeSummary, table: JsonObject) -> JsonObject:
    cells = {
        "Name": summary.metadata.name,
        "Status": summary.status,
        "Node": summary.node,
        "Used": f"{(summary.used_bytes or 0) / 1e6:.1f}MB",
        "Standby": ",".join(summary.standby_nodes),
        "Volume": summary.volume,
    }
    return {
        "cells": [cells.get(column["name"]) or "-" for column in table["columnDefinitions"]],
        "object": msgspec.json.decode(msgspec.json.encode(summary)),
    }
