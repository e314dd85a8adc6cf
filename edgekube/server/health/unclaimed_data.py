"""Report the volume data that is on a node's disk, but that no volume uses."""

from collections import Counter
from collections.abc import Container, Iterable, Iterator

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.volume_inventories import Holding, describe_data, unclaimed_data
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUMES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.check import Check

GRACE_SECONDS = 30.0
"""The time in which a node's inventory may still list data that the node has deleted."""
MAX_PROBLEMS_PER_NODE = 20
"""A node can invent entries, which must not bury other problems. `edgekube volume list` shows all of them."""


def plan_problems(
    unclaimed: Iterable[Holding], volumes: Iterable[LocalVolume], *, selected: Container[tuple[str, str]] = ()
) -> Iterator[Problem]:
    """Yield one problem for each claim. `unclaimed` must have the newest data first.

    Args:
        selected: The node and the path of the data that the owner has selected with `use-data`.
    """
    specs = {each.metadata.name: each.spec for each in volumes}
    claims: set[Key] = set()
    counts = Counter[str]()
    for node, data in unclaimed:
        spec = specs.get(data.volume)
        if (spec and spec.review) or data.claim in claims or counts[node] >= MAX_PROBLEMS_PER_NODE:
            continue
        claims.add(data.claim)
        counts[node] += 1
        message = f"{node} reports {describe_data(data)} in {data.path}."
        if spec:
            message += f" The volume has version {spec.epoch}."
        is_surplus = spec is not None and data.epoch < spec.epoch and data.copy_epoch <= spec.epoch
        variant = "Surplus" if is_surplus else ""
        if spec is None and data.is_unreadable:
            variant = "Missing"
        elif spec is None and (node, data.path) in selected:
            variant = "Selected"
        yield Problem(
            reason="DataUnclaimed",
            message=message,
            subject=Subject(kind="Volume", namespace=data.claim.namespace, name=data.claim.name),
            values={"node": node, "volume": data.volume},
            variant=variant,
        )


def unclaimed_data_check(informers: Informers) -> Check:
    """Return the check for the server's list of problems."""
    inventories = informers.of(VOLUME_INVENTORIES)
    volumes = informers.of(LOCAL_VOLUMES)
    persistent = informers.of(PERSISTENT_VOLUMES)
    return Check(
        name="unclaimed-data",
        find=lambda: plan_problems(
            unclaimed_data(inventories, volumes, persistent=persistent),
            volumes,
            selected={(each.metadata.name, path) for each in inventories for path in each.spec.selected},
        ),
        inputs=(inventories, volumes, persistent),
        grace_seconds=GRACE_SECONDS,
    )
