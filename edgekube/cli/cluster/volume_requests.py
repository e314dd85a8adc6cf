"""Find the LocalVolume of a claim, request an action on it, and wait for the result."""

import argparse
import time
import uuid
from contextlib import suppress
from typing import Literal

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume, RequestResult, VolumeRequest
from edgekube.api.errors import Conflict, NotFound, ServiceUnavailable
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.parsing import deadline_after
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session
from edgekube.client.errors import Unreachable
from edgekube.lib.errors import EdgekubeError

POLL_SECONDS = 0.5
MAX_ATTEMPTS = 10

Action = Literal["Move", "UseStandby", "Restore", "StartEmpty"]


class VolumeError(EdgekubeError):
    """A volume does not exist, or an action on it was refused or has failed."""


def add_discard_standby(parser: argparse.ArgumentParser) -> None:
    """Add the flag that lets new data replace the last copy of a lost volume."""
    parser.add_argument(
        "--discard-standby",
        action="store_true",
        help="continue even if a standby node has a copy of the lost data, and replace that copy",
    )


def list_volumes(session: Session) -> list[LocalVolume]:
    """Return the LocalVolumes of all namespaces, including those whose claim was deleted."""
    return msgspec.convert(session.get(LOCAL_VOLUMES.path(""))["items"], list[LocalVolume])


def find_volume(session: Session, claim: str, *, namespace: str = "") -> LocalVolume:
    """Return the LocalVolume that a claim is bound to. The namespace defaults to that of the session.

    Raises:
        VolumeError: The claim does not exist, is not bound, or has another type of volume.
    """
    namespace = namespace or session.namespace
    claims = session.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims")["items"]
    spec = next((each["spec"] for each in claims if each["metadata"]["name"] == claim), None)
    if spec is None:
        raise VolumeError(
            f'the namespace {namespace} has no claim "{claim}". Select the namespace with --namespace. '
            "To list the claims, run: edgekube volume list"
        )
    if not spec.get("volumeName"):
        raise VolumeError(
            f"the claim {namespace}/{claim} has no volume yet. It gets one when its first pod is scheduled"
        )
    try:
        return _read(session, spec["volumeName"])
    except NotFound as error:
        raise VolumeError(
            f"the volume of the claim {namespace}/{claim} was not created by edgekube's local-path "
            "provisioner, so edgekube does not manage its data"
        ) from error


def send_request(
    session: Session,
    volume: LocalVolume,
    *,
    action: Action,
    node: str = "",
    backup: str = "",
    source_volume: str = "",
    discard_standby: bool = False,
) -> str:
    """Request an action, and return the ID of the request. VolumeRequest describes the arguments.

    If the same action is already in progress, return its ID, so that an interrupted command can be repeated.

    Raises:
        VolumeError: Another action is in progress, or the data was replaced since `volume` was read.
    """
    request = VolumeRequest(
        id=str(uuid.uuid4()),
        action=action,
        node=node,
        backup=backup,
        volume=source_volume,
        discard_standby=discard_standby,
    )
    name = volume.metadata.name
    for _ in range(MAX_ATTEMPTS):
        current = _read(session, name)
        if pending := current.spec.request:
            if pending == msgspec.structs.replace(request, id=pending.id):
                return pending.id
            raise VolumeError(
                f"the action {pending.action} is still in progress for {_claim_of(volume)}. "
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
            session.client.send("PATCH", path, patch, content_type="application/merge-patch+json")
            return request.id
    raise VolumeError(
        f"the volume of {_claim_of(volume)} has changed in the meantime. Check `edgekube volume list`, "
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
    deadline = deadline_after(timeout_seconds)
    claim = _claim_of(volume)
    with Progress(f"Waiting for {claim}") as progress:
        while time.monotonic() < deadline:
            try:
                result = _result_of(_read(session, volume.metadata.name), request_id)
            except (Unreachable, ServiceUnavailable) as error:
                result = RequestResult(id=request_id, state="Running", message=str(error))
            if result.state == "Succeeded":
                return result.message
            if result.state == "Failed":
                raise VolumeError(f"{claim}: {result.message}")
            progress.update(result.message)
            time.sleep(POLL_SECONDS)
    raise VolumeError(
        f"timed out while waiting for {claim}. The action continues. To see its progress, run: "
        "edgekube volume list"
    )


def _result_of(volume: LocalVolume, request_id: str) -> RequestResult:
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


def _claim_of(volume: LocalVolume) -> str:
    return f"{volume.spec.claim_namespace}/{volume.spec.claim_name}"
