"""Find the LocalVolume of a claim, request an action on it, and wait for the result."""

import argparse
import math
import uuid
from contextlib import suppress
from typing import Literal, NamedTuple

import msgspec

from edgekube.api.edge.backups import Backup
from edgekube.api.edge.local_volumes import (
    LocalVolume,
    RequestResult,
    RestoredSibling,
    VolumeRequest,
    recorded_claims,
)
from edgekube.api.errors import Conflict, Forbidden, NotFound
from edgekube.api.helpers.persistent_volumes import SELECTED_NODE
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.confirmation import add_yes
from edgekube.cli.names import node_name, not_found, parse_name, select
from edgekube.cli.parsing import UsageError, add_duration
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session, list_objects
from edgekube.lib.errors import EdgekubeError

POLL_SECONDS = 0.5
MAX_ATTEMPTS = 10
PROVISION_SECONDS = 60.0
CLAIM_KINDS = ("persistentvolumeclaim", "pvc", "claim", "volume")
VOLUME_KINDS = ("persistentvolume", "pv", "localvolume")

Action = Literal["Move", "UseStandby", "UseData", "Restore", "Import", "StartEmpty"]


class VolumeError(EdgekubeError):
    """A volume does not exist, or an action on it was refused or has failed."""


class Claim(NamedTuple):
    """A PersistentVolumeClaim. `volume` is empty until it is bound."""

    namespace: str
    name: str
    volume: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


def add_claim(parser: argparse.ArgumentParser) -> None:
    """Add the argument for `find_claim`."""
    parser.add_argument("claim", metavar="CLAIM", help="the claim as NAME or NAMESPACE/NAME, or its volume")


def add_request_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of every action."""
    parser.add_argument(
        "--to",
        type=node_name,
        metavar="NODE",
        help="the node on which pods use the volume afterward (default: the server selects one)",
    )
    add_duration(parser, "--timeout", default=0.0, text="how long to wait for the result, or 0 for no limit")


def add_replacement_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of an action that gives a volume new data."""
    add_request_options(parser)
    add_yes(parser)
    parser.add_argument(
        "--discard-standby",
        action="store_true",
        help="continue even if a standby node has a copy of the lost data, and replace that copy",
    )


def list_volumes(session: Session) -> list[LocalVolume]:
    """Return the LocalVolumes of all namespaces, including those whose claim was deleted."""
    return list_objects(session, LOCAL_VOLUMES)


def list_claims(session: Session) -> list[Claim]:
    """Return the claims of all namespaces, or of the user's namespace if the others are forbidden."""
    return [
        Claim(each["metadata"]["namespace"], each["metadata"]["name"], each["spec"].get("volumeName", ""))
        for each in session.get_permitted(PERSISTENT_VOLUME_CLAIMS.path)["items"]
    ]


def full_name(text: str, namespace: str) -> str:
    """Return NAMESPACE/NAME for any form of a claim's name, and NAME for a form such as `pv/NAME`."""
    parsed = parse_name(text, (*CLAIM_KINDS, *VOLUME_KINDS), namespace=namespace)
    return parsed.name if parsed.kind in VOLUME_KINDS else f"{parsed.namespace}/{parsed.name}"


def find_claim(session: Session, text: str) -> Claim:
    """Return a claim by its own name or that of its volume. A retained volume keeps its deleted claim."""
    claims = list_claims(session)
    with suppress(Forbidden):
        claims += (
            Claim(each.spec.claim_namespace, each.spec.claim_name, each.metadata.name)
            for each in list_volumes(session)
        )
    for name in (text, full_name(text, session.namespace)):
        if found := next((each for each in claims if name in {str(each), each.volume}), None):
            return found
    error = not_found("claim", text, map(str, claims))
    raise UsageError(f"{error}\nTo find the data of a deleted claim, run: edgekube backup list")


def volume_of(session: Session, claim: Claim) -> LocalVolume:
    """Return the LocalVolume of a claim. Raise VolumeError if it has none."""
    if not claim.volume:
        raise VolumeError(f"the claim {claim} has no volume yet. It gets one when its first pod is scheduled")
    try:
        return _read(session, claim.volume)
    except NotFound as error:
        raise VolumeError(
            f"the volume of the claim {claim} was not created by edgekube's local-path "
            "provisioner, so edgekube does not manage its data"
        ) from error


def with_siblings(session: Session, volume: LocalVolume) -> list[LocalVolume]:
    """Return a volume and those that pods use together with it, directly or through other volumes."""
    claims = {each.volume: each for each in list_claims(session)}
    others = {
        claim_of(each): each
        for each in list_volumes(session)
        if str(claims.get(each.metadata.name)) == claim_of(each) != claim_of(volume)
    }
    group = [volume]
    for member in group:
        names = {f"{volume.spec.claim_namespace}/{name}" for name in recorded_claims(member)} & others.keys()
        group += [
            others.pop(name)
            for name in sorted(names)
            if member.spec.claim_name in recorded_claims(others[name])
        ]
    return group


def sibling_warning(volume: LocalVolume) -> str:
    """Return a further line for the confirmation of an action that replaces only this volume, or ""."""
    others = ", ".join(sorted(recorded_claims(volume) - {volume.spec.claim_name}))
    return others and f"\nThe pod starts again with the present data of its other claims: {others}."


def provision(session: Session, claim: Claim, *, node: str | None, preferred: str = "") -> LocalVolume:
    """Return the LocalVolume of a claim. If it is not bound, first select `node`, `preferred` or any node."""
    if claim.volume:
        return volume_of(session, claim)
    usable = [
        each["metadata"]["name"]
        for each in session.get("/api/v1/nodes")["items"]
        if node or not each.get("spec", {}).get("taints")  # Offline and cordoned nodes have taints too.
    ]
    usable.sort(key=lambda name: name != preferred)
    if not usable:
        raise VolumeError(f"no node is available for the volume of {claim}. Select one with --to")
    path = f"/api/v1/namespaces/{claim.namespace}/persistentvolumeclaims/{claim.name}"
    patch = {"metadata": {"annotations": {SELECTED_NODE: select("node", node or usable[0], usable)}}}
    session.patch(path, patch)
    for attempt in poll(PROVISION_SECONDS, interval=POLL_SECONDS):
        with attempt, suppress(NotFound):
            name = session.get(path)["spec"].get("volumeName")
            # A failed action returns to the previous data, so the empty directory must exist.
            if name and not (volume := _read(session, name)).spec.source:
                return volume
    raise VolumeError(
        f"the claim {claim} did not get a local-path volume. For the reason, run: "
        f"kubectl describe pvc {claim.name} -n {claim.namespace}"
    )


def send_request(
    session: Session,
    volume: LocalVolume,
    *,
    action: Action,
    options: argparse.Namespace,
    backup: Backup | None = None,
    siblings: tuple[RestoredSibling, ...] = (),
) -> str:
    """Request an action with the values of `--to` and `--discard-standby`, and return the request's ID.

    If the same action is already in progress, return its ID, so that an interrupted command can be repeated.

    Raises:
        VolumeError: Another action is in progress, or the data was replaced since `volume` was read.
    """
    request = VolumeRequest(
        id=str(uuid.uuid4()),
        action=action,
        node=options.to or "",
        backup=backup.id if backup else "",
        volume=backup.volume if backup and backup.volume != volume.metadata.name else "",
        siblings=siblings,
        discard_standby=getattr(options, "discard_standby", False),
    )
    name = volume.metadata.name
    for _ in range(MAX_ATTEMPTS):
        current = _read(session, name)
        if current.spec.retention:
            raise VolumeError(
                f"{claim_of(volume)} was deleted. To restore it, run: edgekube backup restore {name}"
            )
        if pending := current.spec.request:
            if action != "Import" and pending == msgspec.structs.replace(
                request, id=pending.id, siblings=pending.siblings
            ):
                return pending.id
            raise VolumeError(
                f"the action {pending.action} is still in progress for {claim_of(volume)}. "
                "To see its progress, run: edgekube volume list"
            )
        if current.spec.epoch != volume.spec.epoch:
            break
        patch = {
            "metadata": {"resourceVersion": current.metadata.resource_version},
            "spec": {"request": msgspec.to_builtins(request)},
        }
        with suppress(Conflict):
            path = LOCAL_VOLUMES.path("", name)
            session.patch(path, patch)
            return request.id
    raise VolumeError(
        f"the volume of {claim_of(volume)} has changed in the meantime. Check `edgekube volume list`, "
        "and run the command again"
    )


def wait_for_result(
    session: Session, volume: LocalVolume, *, request_id: str, timeout_seconds: float = 0.0
) -> str:
    """Show the progress of a request until it has succeeded, and return the server's message.

    A timeout of 0 means that there is no limit.

    Raises:
        VolumeError: The request has failed, was withdrawn, or has not ended in time.
    """
    claim = claim_of(volume)
    hint = "The action continues. To see its progress, run: edgekube volume list"
    with Progress(f"Waiting for {claim}") as progress:
        for attempt in poll(timeout_seconds or math.inf, interval=POLL_SECONDS, note=hint):
            with attempt:
                result = read_result(session, volume, request_id=request_id)
                if result.state == "Succeeded":
                    return result.message
                if result.state == "Failed":
                    raise VolumeError(f"{claim}: {result.message}")
            progress.update(str(attempt.outage or result.message))
    raise VolumeError(f"timed out while waiting for {claim}. {hint}")


def read_result(session: Session, volume: LocalVolume, *, request_id: str) -> RequestResult:
    """Return the current state of a request."""
    volume = _read(session, volume.metadata.name)
    result = volume.status.result
    if result is None or result.id != request_id:
        result = RequestResult(id=request_id, state="Running")
    is_pending = volume.spec.request is not None and volume.spec.request.id == request_id
    if is_pending:
        # The next request can be sent only after the controller has removed this one.
        return msgspec.structs.replace(result, state="Running")
    if result.state == "Running":
        return RequestResult(id=request_id, state="Failed", message="The request was withdrawn or replaced.")
    return result


def _read(session: Session, name: str) -> LocalVolume:
    return msgspec.convert(session.get(LOCAL_VOLUMES.path("", name)), LocalVolume)


def claim_of(volume: LocalVolume) -> str:
    """Return NAMESPACE/NAME for the claim of a volume."""
    return f"{volume.spec.claim_namespace}/{volume.spec.claim_name}"
