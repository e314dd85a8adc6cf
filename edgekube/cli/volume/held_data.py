"""Implement `edgekube volume use-data`, and list the data that nodes report but that no volume uses."""

import argparse
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    VolumePlacement,
    missed_backup_of,
    primary_of,
)
from edgekube.api.edge.volume_inventories import Holding, describe_data, holdings, unclaimed_data
from edgekube.api.errors import AlreadyExists, Forbidden, NotFound
from edgekube.api.helpers.persistent_volumes import Claim, without_binding_annotations
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_v1 import VOLUME_INVENTORIES
from edgekube.api.resource import key_of
from edgekube.api.types import meta_v1
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.names import node_name
from edgekube.cli.output import format_table
from edgekube.cli.parsing import describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session, list_objects
from edgekube.cli.terminal import escape_controls
from edgekube.cli.volume.requests import (
    POLL_SECONDS,
    VolumeError,
    add_claim,
    claim_of,
    full_name,
    list_volumes,
    send_request,
    wait_for_result,
    with_siblings,
)

CLAIM_DELETION_SECONDS = 600.0
WARNING = (
    "The app continues without the changes on other nodes, whose data stays listed. Turn off any of them "
    "that is offline, and keep it off until it can reach the server. Otherwise, the app runs twice."
)


def add_use_data(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume use-data`."""
    describe(
        parser,
        """
        After a restore of the server, nodes can have newer data than the server has recorded. This command
        makes a claim use the data on one node. The other nodes set their data aside, and their standby copies
        are replaced. If the claim does not exist, it receives the data when you create it again.
        """,
        examples="""
        # Continue on the node to which the volume had failed over since the snapshot
        edgekube volume use-data db --namespace shop --node pi3
        """,
    )
    add_claim(parser)
    parser.add_argument("--node", type=node_name, required=True, help="the node whose data to use")
    add_yes(parser)


def list_unclaimed(session: Session) -> list[Holding]:
    """Return the data for which its node has no role, newest first."""
    inventories = list_objects(session, VOLUME_INVENTORIES)
    return unclaimed_data(
        inventories, list_volumes(session), persistent=list_objects(session, PERSISTENT_VOLUMES)
    )


def _table(found: Iterable[Holding]) -> str:
    rows = [(str(data.claim), node, describe_data(data), data.path) for node, data in found]
    return format_table(("CLAIM", "NODE", "CONTENT", "PATH"), rows).rstrip()


def print_unclaimed(session: Session, namespace: str) -> None:
    """Print the unclaimed data of a namespace, or of all namespaces, if the user may list it."""
    with suppress(Forbidden):
        if found := [
            each
            for each in list_unclaimed(session)
            if not namespace or each.data.claim.namespace == namespace
        ]:
            print(f"\nUnclaimed data:\n{_table(found)}")
            print("To use it, run: edgekube volume use-data CLAIM --node NODE")
            print("To delete it, run: edgekube backup remove --prune CLAIM --only unclaimed")


def _select(session: Session, options: argparse.Namespace, *, found: Iterable[Holding]) -> list[Holding]:
    names = {options.claim, full_name(options.claim, session.namespace)}
    # A retained volume can have another claim than the one that its directory is named after.
    claims = {each.metadata.name: claim_of(each) for each in list_volumes(session)}
    selected = [
        Holding(node, data)
        for node, data in found
        if options.node == node and names & {data.volume, claims.get(data.volume, str(data.claim))}
    ]
    if not selected:
        raise VolumeError(f"no such data of {options.claim} is listed. To see it, run: edgekube volume list")
    return selected


def run_use_data(session: Session, options: argparse.Namespace) -> None:
    """Make a claim use the data on one node."""
    found = _select(session, options, found=holdings(list_objects(session, VOLUME_INVENTORIES)))
    # The node may also retain the data of a deleted claim with the same name.
    found = [each for each in found if each.data.is_forgotten] or found
    if len({each.data.volume for each in found}) > 1:
        raise VolumeError(
            f"{options.node} has several volumes of this claim. Instead of the claim, pass the name of one "
            f"volume, with which its directory's name starts:\n{_table(found)}"
        )
    volume = next(
        (each for each in list_volumes(session) if each.metadata.name == found[0].data.volume), None
    )
    if volume is None:
        _use_without_volume(session, options, holding=found[0])
        return
    splits = (_split_warning(each, options.node) for each in with_siblings(session, volume)[1:])
    missed = (
        missed_backup_of(volume)
        and "Another volume of the pod was restored, so the app gets data from different moments."
    )
    facts = (_table(found), escape_controls(volume.status.message), *splits, missed, WARNING)
    confirm(options, "\n".join(filter(None, facts)))
    request_id = send_request(session, volume, action="UseData", options=argparse.Namespace(to=options.node))
    print(escape_controls(wait_for_result(session, volume, request_id=request_id)))


def _split_warning(sibling: LocalVolume, node: str) -> str:
    """Return a warning if another volume of the same pod may use the data of another node, or else ""."""
    fact = f"This claim shares a pod with {sibling.spec.claim_name}"
    if sibling.spec.review is not None:
        return f"{fact}. Select {node} for that claim too."
    primary = primary_of(sibling)
    if primary is None or primary.node == node:
        return ""
    return (
        f"{fact}, which uses the data on {primary.node}. Unless you use {node} for that claim too, "
        "the app gets data from different moments."
    )


def _use_without_volume(session: Session, options: argparse.Namespace, *, holding: Holding) -> None:
    if holding.data.is_unreadable:
        raise VolumeError(f"{holding.node} reports only {describe_data(holding.data)}")
    key = holding.data.claim
    claims = list_objects(session, PERSISTENT_VOLUME_CLAIMS, key.namespace)
    bound = next((each for each in claims if key_of(each) == key and each.spec.volume_name), None)
    warning = f"The claim {key} will use this data."
    if bound:
        warning += f" Its pods are deleted, and its present volume {bound.spec.volume_name} is retained."
    confirm(options, f"{_table([holding])}\n{warning}\n{WARNING}")
    for inventory in list_objects(session, VOLUME_INVENTORIES):
        rivals = {each.path for each in inventory.status.data if each.claim == key}
        selected = tuple(path for path in inventory.spec.selected if path not in rivals)
        if inventory.metadata.name == holding.node:
            selected += (holding.data.path,)
        if selected != inventory.spec.selected:
            session.patch(
                VOLUME_INVENTORIES.path("", inventory.metadata.name), {"spec": {"selected": selected}}
            )
    if bound:
        _create_again(session, bound)
    print(f"The claim {key} receives the data on {holding.node} as soon as a pod uses it.")


def _create_again(session: Session, claim: Claim) -> None:
    """Replace a claim with an unbound one, because the volume of a claim cannot change."""
    meta = claim.metadata
    retain = {"spec": {"persistentVolumeReclaimPolicy": "Retain"}}
    session.patch(PERSISTENT_VOLUMES.path("", claim.spec.volume_name), retain)
    session.client.request("DELETE", PERSISTENT_VOLUME_CLAIMS.path(meta.namespace, meta.name))
    for pod in list_objects(session, PODS, meta.namespace):
        if any(key == key_of(claim) for key, _ in pod_claims(pod)):
            with suppress(NotFound):
                session.client.request("DELETE", PODS.path(*key_of(pod)))
    note = f"The claim {key_of(claim)} is being deleted. When it is gone, create it again."
    with Progress("Waiting for the pods to stop"):
        for attempt in poll(CLAIM_DELETION_SECONDS, interval=POLL_SECONDS, note=note):
            with attempt:
                claims = list_objects(session, PERSISTENT_VOLUME_CLAIMS, meta.namespace)
                if all(each.metadata.uid != meta.uid for each in claims):
                    break
        else:
            raise VolumeError(
                f"a pod still uses the claim {key_of(claim)}. When both are gone, create the claim again"
            )
    new = Claim(
        metadata=meta_v1.ObjectMeta(
            name=meta.name,
            labels=meta.labels,
            annotations=without_binding_annotations(meta.annotations),
            owner_references=meta.owner_references,
        ),
        spec=msgspec.structs.replace(claim.spec, volume_name=""),
    )
    with suppress(AlreadyExists):  # A StatefulSet creates its claims itself.
        session.client.request(
            "POST", PERSISTENT_VOLUME_CLAIMS.path(meta.namespace), body=msgspec.json.encode(new)
        )


def deletion_order(found: Sequence[Holding]) -> LocalVolume:
    """Return a LocalVolume that deletes some data of one volume. `found` must have the newest data first."""
    paths = {node: data.path for node, data in found}
    newest = found[0].data
    spec = LocalVolumeSpec(
        claim_namespace=newest.claim.namespace,
        claim_name=newest.claim.name,
        epoch=max(1, newest.newest_epoch),
        placements=tuple(
            VolumePlacement(node=node, path=path, role="Deleted") for node, path in paths.items()
        ),
    )
    return LocalVolume(metadata=meta_v1.ObjectMeta(name=newest.volume), spec=spec)
