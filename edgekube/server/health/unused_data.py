"""Finds the nodes on which set-aside data and the data of deleted volumes exceed their size limit."""

from collections import Counter
from collections.abc import Iterable, Iterator

from edgekube.api.edge.local_volumes import UNUSED_DATA_PERCENT, LocalVolume, placement_of, used_bytes_of
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.client.control.informer import Informers
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.check import Check


def find_excess(volumes: Iterable[LocalVolume], nodes: Iterable[str]) -> Iterator[Problem]:
    """Yield a problem for each of `nodes` that is over the limit. Each disk is identified by its size."""
    used = Counter[tuple[str, int]]()
    for volume in volumes:
        for report in volume.status.nodes:
            disk = (report.node, report.disk_bytes)
            used[disk] += report.set_aside_bytes
            placement = placement_of(volume, report.node)
            if volume.spec.retention and placement and placement.role in {"Primary", "Standby"}:
                used[disk] += used_bytes_of(volume)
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
    return Check(
        name="unused-data",
        find=lambda: find_excess(volumes, (node.metadata.name for node in nodes)),
        inputs=(volumes, nodes),
    )
