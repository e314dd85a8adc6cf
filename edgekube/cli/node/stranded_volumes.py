"""Find the volumes whose data is left behind when boards are removed or replaced."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.volume_inventories import Holding, describe_data
from edgekube.api.errors import Forbidden
from edgekube.api.helpers.persistent_volumes import is_stored_on_node
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUMES
from edgekube.api.kinds.edgekube_v1 import VOLUME_SUMMARIES, VolumeSummary
from edgekube.api.types import core_v1
from edgekube.cli.output import format_table
from edgekube.cli.session import Session, list_objects
from edgekube.cli.terminal import escape_controls, warn
from edgekube.cli.volume.held_data import list_unclaimed
from edgekube.cli.volume.manage import describe_protection
from edgekube.cli.volume.requests import list_volumes


class StrandedVolume(NamedTuple):
    """The newest available data of a volume, or its unused data, on a node that leaves the cluster."""

    name: str
    """NAMESPACE/CLAIM, or the name of the PersistentVolume if it is not bound."""
    node: str
    protection: str
    """The copies and backups that remain."""
    loss: str


def find_stranded(session: Session, names: Collection[str]) -> list[StrandedVolume]:
    """Return the volumes that depend on these nodes. Print a warning if the user may not list them."""
    unclaimed = []
    local: Sequence[LocalVolume] = ()
    with suppress(Forbidden):
        local = list_volumes(session)
        unclaimed = list_unclaimed(session)
    try:
        volumes = list_objects(session, PERSISTENT_VOLUMES)
        nodes = session.get("/api/v1/nodes")["items"] if volumes or unclaimed or local else ()
        summaries = list_objects(session, VOLUME_SUMMARIES)
    except Forbidden as error:
        warn(f"the volumes of the boards were not checked: {error}")
        return []
    metas = (node["metadata"] for node in nodes)
    return plan_stranded(
        volumes,
        summaries,
        leaving={meta["name"]: meta.get("labels", {}) for meta in metas if meta["name"] in names},
        unclaimed=unclaimed,
        local=local,
    )


def plan_stranded(
    volumes: Sequence[core_v1.PersistentVolume],
    summaries: Sequence[VolumeSummary],
    *,
    leaving: Mapping[str, Mapping[str, str]],
    unclaimed: Sequence[Holding] = (),
    local: Collection[LocalVolume] = (),
) -> list[StrandedVolume]:
    """Return the volumes that depend on the nodes in `leaving`, which maps their names to their labels.

    A standby node counts only if the volume's own node is unavailable, because its copy may be the last one.
    """
    by_volume = {each.volume: each for each in summaries}
    found = [
        StrandedVolume(str(data.claim), node, "unknown, because the data is unclaimed", describe_data(data))
        for node, data in unclaimed
        if node in leaving and (data.is_forgotten or data.is_usable or data.is_unreadable)
    ]
    found += (row for each in local for row in _unused_data(each, leaving))
    for volume in volumes:
        summary = by_volume.get(volume.metadata.name)
        if summary:
            nodes = {summary.node} & leaving.keys()
        else:
            nodes = {
                name for name, labels in leaving.items() if is_stored_on_node(volume, name, labels=labels)
            }
        if summary and summary.status in {"Missing", "Stranded", "Offline"}:
            nodes.update(leaving.keys() & summary.standby_nodes)
        claim = volume.spec.claim_ref
        is_bound = volume.status.phase != "Released"
        name = f"{claim.namespace}/{claim.name}" if claim and is_bound else volume.metadata.name
        protection = describe_protection(summary, without=leaving) if summary else "no known copy or backup"
        loss = _describe_loss(summary, leaving) if summary else "all data"
        found += [StrandedVolume(name, node, protection, loss) for node in nodes]
    return sorted(found)


def _unused_data(volume: LocalVolume, leaving: Collection[str]) -> Iterator[StrandedVolume]:
    """Yield the set-aside and the retained data, which can outlive the PersistentVolume and the summary."""
    spec = volume.spec
    name = f"{spec.claim_namespace}/{spec.claim_name}"
    for report in volume.status.nodes:
        for path in report.set_aside_paths if report.node in leaving else ():
            loss = f"the set-aside data in {escape_controls(path)}"
            yield StrandedVolume(name, report.node, "no copy of this version", loss)
    for each in spec.placements if spec.retention else ():
        if each.node in leaving and each.role in {"Primary", "Standby"}:
            loss = f"{'the data' if each.role == 'Primary' else 'a standby copy'} of a deleted claim"
            yield StrandedVolume(name, each.node, "its other copies and backups, if any", loss)


def _describe_loss(summary: VolumeSummary, leaving: Collection[str]) -> str:
    """Count from the oldest remaining copy, because a failover can use it even if a backup is newer."""
    if times := [each.time for each in summary.copies if each.node not in leaving]:
        return f"all changes since {min(times) or 'an unknown time'}"
    return f"all changes since {summary.backup_time}" if summary.backup_time else "all data"


def stranded_table(volumes: Sequence[StrandedVolume]) -> str:
    """Format volumes as a table that ends with a line break."""
    return format_table(("VOLUME", "NODE", "WHAT REMAINS", "POSSIBLE LOSS"), volumes)
