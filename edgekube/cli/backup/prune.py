"""Implement `edgekube backup remove --prune`, which frees the space of data that no app uses."""

import argparse
import sys
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.backups import DELETE_PATH, Backup
from edgekube.api.edge.local_volumes import LocalVolume, placement_of, primary_of, report_of, used_bytes_of
from edgekube.api.edge.volume_inventories import Holding, describe_data
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.backup import catalog
from edgekube.cli.backup.configure import read_configuration
from edgekube.cli.confirmation import confirm
from edgekube.cli.names import require_namespace, select
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.problem_list import read_problems
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.cli.volume.held_data import deletion_order, list_unclaimed
from edgekube.cli.volume.requests import VolumeError, claim_of, full_name, list_volumes
from edgekube.lib.json_types import JsonObject

KINDS = ("backups", "retained", "set-aside", "unclaimed")


@dataclass(frozen=True, slots=True, kw_only=True)
class Leftover:
    """Data that can be pruned, and the request that deletes it."""

    kind: str
    """One of `KINDS`."""
    source: str
    volume: str
    description: str
    size_bytes: int | None = None
    path: str
    body: JsonObject
    is_patch: bool = True
    """Whether `body` is a merge patch, and not the body of a POST request."""


def data_on_nodes(
    volume: LocalVolume, online: Container[str], *, node: str | None = None, paths: Sequence[str] = ()
) -> Iterator[Leftover]:
    """Yield a volume's retained or set-aside data. The latter stays while the volume lacks its own data.

    Args:
        node: The node that must hold the data. A retained volume is always deleted with all its copies.
        paths: The set-aside data to select. If it is empty, all data is selected.
    """
    spec = volume.spec
    name = volume.metadata.name
    reports = list(filter(None, (report_of(volume, each.node) for each in spec.placements)))
    if node and not placement_of(volume, node):
        return
    holders = [each for each in reports if node in {None, each.node} and each.set_aside_paths]
    locations = [
        f"{each.node}:{path}"
        for each in holders
        for path in each.set_aside_paths
        if not paths or path in paths
    ]
    primary = primary_of(volume)
    ready = {each.node for each in reports if each.state == "Ready" and each.node in online}
    has_data = primary is not None and primary.node in ready
    if spec.retention and not paths:
        yield Leftover(
            kind="retained",
            source=claim_of(volume),
            volume=name,
            description=f"retained since {spec.retention.since}",
            size_bytes=used_bytes_of(volume),
            path=LOCAL_VOLUMES.path("", name),
            # If the volume was restored meanwhile, the API server refuses a retention without `since`.
            body={"spec": {"retention": {"hours": 0}}},
        )
    elif locations and has_data and not (spec.source or spec.transition or spec.request or spec.review):
        yield Leftover(
            kind="set-aside",
            source=claim_of(volume),
            volume=name,
            description=f"set aside on {', '.join(locations if paths else (each.node for each in holders))}",
            size_bytes=None if paths else sum(each.set_aside_bytes for each in holders),
            path=LOCAL_VOLUMES.path("", name),
            body={"spec": {"discard": {"epoch": spec.epoch, "locations": locations}}},
        )


def unclaimed(held: Sequence[Holding], volume: LocalVolume | None) -> Leftover:
    """Describe the unclaimed data of one volume. Raise VolumeError if the volume may still need it."""
    for node, data in held:
        if volume and (volume.spec.review or data.newest_epoch > volume.spec.epoch):
            raise VolumeError(
                f"{node} may have the newest data of {data.claim}. First select the data to keep with "
                "`edgekube volume use-data`"
            )
    order = deletion_order(held)
    body = msgspec.to_builtins(order)
    if volume:
        body = {
            "metadata": {"resourceVersion": volume.metadata.resource_version},
            "spec": {"placements": msgspec.to_builtins(volume.spec.placements + order.spec.placements)},
        }
    return Leftover(
        kind="unclaimed",
        source=claim_of(volume or order),
        volume=order.metadata.name,
        description="unclaimed: " + ", ".join(f"{describe_data(data)} on {node}" for node, data in held),
        is_patch=volume is not None,
        path=LOCAL_VOLUMES.path("", volume.metadata.name if volume else ""),
        body=body,
    )


def old_backups(backups: Sequence[Backup]) -> Iterator[Leftover]:
    """Yield the older half of the backups of each volume and of the server.

    Backups share their data, so the space that a deletion frees is not known in advance.
    """
    by_volume = defaultdict[str, list[Backup]](list)
    for each in backups:
        if not each.path:
            by_volume[each.volume].append(each)
    for volume, own in by_volume.items():
        if older := own[: len(own) // 2]:
            yield Leftover(
                kind="backups",
                source=catalog.source_of(own[-1]),
                volume=volume,
                description=f"{len(older)} of {len(own)} backups, up to {older[-1].time}",
                is_patch=False,
                path=DELETE_PATH,
                body={"volume": volume, "backups": [each.id for each in older]},
            )


def prune(session: Session, names: Sequence[str], *, options: argparse.Namespace) -> None:
    """List the unused data of the names, of one namespace or of all, and delete it after a confirmation."""
    paths = [each for each in names if each.startswith("/")]
    if paths and (len(paths) < len(names) or not options.node):
        raise UsageError("a path requires --node, and cannot be combined with other names")
    found = _find(session, names, paths=paths, options=options)
    if names and not paths:
        known = {name for each in found for name in (each.source, each.volume)}
        selected = {
            select("data to prune", each if each in known else full_name(each, session.namespace), known)
            for each in names
        }
        found = [each for each in found if selected & {each.source, each.volume}]
    elif options.namespace:
        found = [each for each in found if each.source.startswith(f"{options.namespace}/")]
        if not found:
            require_namespace(session, options.namespace)
    if not found:
        print("There is nothing to prune.")
        return
    print_table(["SOURCE", "DATA", "SIZE", "VOLUME"], list(map(_cells, found)))
    sys.stdout.flush()
    confirm(options, "This data will be deleted permanently.")
    failures = []
    for each in found:
        try:
            with Progress(f"Pruning {each.source}"):
                if each.is_patch:
                    session.patch(each.path, each.body)
                else:
                    session.client.send("POST", each.path, each.body)
        except StatusError as error:
            failures.append(f"{each.source}: {error}")
    if failures:
        raise VolumeError("\n".join(("not everything was pruned", *failures)))
    print("The data is being deleted. An offline node deletes its part when it returns.")


def _find_unclaimed(session: Session, names: Sequence[str], *, node: str | None) -> list[Leftover]:
    """Return the named unclaimed data. It needs a name, because it can be the only data of a waiting app."""
    volumes = {each.metadata.name: each for each in list_volumes(session)}
    selected = {*names, *(full_name(each, session.namespace) for each in names)}
    by_volume = defaultdict[str, list[Holding]](list)
    for each in list_unclaimed(session):
        name = each.data.volume
        claim = claim_of(volumes[name]) if name in volumes else str(each.data.claim)
        if not names:
            warn(f"{each.node} has unclaimed data. To prune it, add its name: {claim}")
        elif node in {None, each.node} and selected & {name, claim}:
            by_volume[name].append(each)
    return [unclaimed(held, volumes.get(name)) for name, held in by_volume.items()]


def _find(
    session: Session, names: Sequence[str], *, paths: Sequence[str], options: argparse.Namespace
) -> list[Leftover]:
    kinds = options.only or KINDS
    found = _find_on_nodes(session, node=options.node, paths=paths)
    if "unclaimed" in kinds and not paths:
        found += _find_unclaimed(session, names, node=options.node)
    if "backups" in kinds and not options.node:
        found += _find_backups(session)
    return [each for each in found if each.kind in kinds]


def _find_on_nodes(session: Session, *, node: str | None, paths: Sequence[str]) -> list[Leftover]:
    online = {
        each["metadata"]["name"]
        for each in session.get("/api/v1/nodes")["items"]
        if any(
            (condition["type"], condition["status"]) == ("Ready", "True")
            for condition in each.get("status", {}).get("conditions", ())
        )
    }
    return [
        each
        for volume in list_volumes(session)
        for each in data_on_nodes(volume, online, node=node, paths=paths)
    ]


def _find_backups(session: Session) -> list[Leftover]:
    listed = catalog.list_backups(session)
    limit = read_configuration(session).max_size_bytes
    if listed.error:
        warn(f"the backups at the destination cannot be listed: {listed.error}")
        return []
    if listed.size_bytes > limit:
        print(f"The backups use {listed.size_bytes / 1e6:.1f}MB, and their limit is {limit / 1e6:.1f}MB.")
        return list(old_backups(listed.items))
    refused = {
        each.metadata.name
        for each in list_volumes(session)
        if each.status.backup and each.status.backup.size_limit
    }
    problems, _ = read_problems(session, "")
    if any(each.reason == "BackupsOverLimit" for each in problems.items):
        refused.add("")  # The server's older backups keep the images that were replaced or deleted.
    return [each for each in old_backups(listed.items) if each.volume in refused]


def _cells(leftover: Leftover) -> list[str]:
    size = "-" if leftover.size_bytes is None else f"{leftover.size_bytes / 1e6:.1f}MB"
    return [leftover.source, leftover.description, size, leftover.volume]
