"""Finds the nodes on which volume data that no pod uses exceeds its size limit, or is on a full node."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from edgekube.api.edge.local_volumes import (
    UNUSED_DATA_PERCENT,
    LocalVolume,
    VolumeNodeStatus,
    placement_of,
    report_of,
    used_bytes_of,
)
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.client.control.informer import Informers
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.check import Check

MIN_REPORTED_BYTES = 10**7


def _unused_bytes(volume: LocalVolume, report: VolumeNodeStatus) -> int:
    placement = placement_of(volume, report.node)
    is_retained = volume.spec.retention and placement and placement.role in {"Primary", "Standby"}
    return report.set_aside_bytes + (used_bytes_of(volume) if is_retained else 0)


def find_kept_data(volumes: Collection[LocalVolume], node: str) -> Iterator[Problem]:
    """Name the data on a node with disk pressure that only the owner may delete."""
    reports = [(each, report) for each in volumes if (report := report_of(each, node))]
    if (size := sum(_unused_bytes(*each) for each in reports)) >= MIN_REPORTED_BYTES:
        yield Problem(
            reason="UnusedDataOnFullNode",
            subject=Subject.node(node),
            message=f"Set-aside data and deleted volumes use {size / 1e6:.0f} MB.",
        )
    copies = [each for each, report in reports if report.has_copy and not each.spec.retention]
    if (size := sum(map(used_bytes_of, copies))) >= MIN_REPORTED_BYTES:
        largest = max(copies, key=used_bytes_of).spec
        yield Problem(
            reason="CopiesOnFullNode",
            subject=Subject.node(node),
            message=f"Standby copies use {size / 1e6:.0f} MB. The largest belongs to the claim "
            f"{largest.claim_namespace}/{largest.claim_name}.",
            values={"claim": largest.claim_name, "claim_namespace": largest.claim_namespace},
        )


def find_excess(volumes: Iterable[LocalVolume], nodes: Iterable[str]) -> Iterator[Problem]:
    """Yield a problem for each of `nodes` that is over the limit. Each disk is identified by its size."""
    used = Counter[tuple[str, int]]()
    for volume in volumes:
        for report in volume.status.nodes:
            used[report.node, report.disk_bytes] += _unused_bytes(volume, report)
    excess = {
        node: size for (node, total), size in used.items() if 100 * size > UNUSED_DATA_PERCENT * total > 0
    }
    for node in sorted(excess.keys() & nodes):
        yield Problem(
            reason="UnusedDataOverLimit",
            subject=Subject.node(node),
            message=f"Set-aside data and deleted volumes use {excess[node] / 1e6:.0f} MB, which is more than "
            f"{UNUSED_DATA_PERCENT}% of their disk.",
        )


def unused_data_check(informers: Informers) -> Check:
    """Return the check that lists the nodes with too much unused data."""
    volumes = informers.of(LOCAL_VOLUMES)
    nodes = informers.of(NODES)

    def find() -> Iterator[Problem]:
        yield from find_excess(volumes, (node.metadata.name for node in nodes))
        for node in nodes:
            if has_condition(node.status.conditions, "DiskPressure"):
                yield from find_kept_data(list(volumes), node.metadata.name)

    return Check(
        name="unused-data",
        find=find,
        inputs=(volumes, nodes),
    )
