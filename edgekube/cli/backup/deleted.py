"""Bring back a deleted claim or a deleted namespace, for `edgekube backup restore`."""

import argparse
import math
import sys
from collections.abc import Sequence
from enum import Enum, auto

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.backups import RECOVER_PATH, UNFINISHED_RESTORE, Recovery, RecoveryRequest
from edgekube.api.edge.local_volumes import LocalVolume, primary_of, report_of
from edgekube.api.errors import Conflict, NotFound
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, PROVISIONED_BY
from edgekube.api.kinds.core_v1 import NAMESPACES, PERSISTENT_VOLUMES
from edgekube.cli.confirmation import confirm
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.cli.volume.requests import (
    POLL_SECONDS,
    Claim,
    VolumeError,
    claim_of,
    full_name,
    list_claims,
    list_volumes,
)


def restore_deleted(session: Session, options: argparse.Namespace) -> bool:
    """Restore a deleted namespace or a retained volume. Return False if the arguments select neither.

    With `--resume`, this always returns True, so that the command never replaces data with a backup.
    """
    namespace = session.namespace
    if options.all and _restore_namespace(session, options):
        return True
    if not options.name:
        _mention_retained(session, "" if options.all_namespaces else namespace)
        return False
    if options.backup or options.before is not None:
        return False
    volumes = list_volumes(session)
    volume = select_retained(options.name, volumes, claims=list_claims(session), namespace=namespace)
    if volume is None:
        if options.resume:
            names = {options.name, full_name(options.name, namespace)}
            if not any(names & {claim_of(each), each.metadata.name} for each in volumes):
                raise UsageError(f"{options.name} has no retained data, so there is no restore to resume")
            _report_finished(options.name)
        return bool(options.resume)
    namespace = volume.spec.claim_namespace
    if options.to:
        raise UsageError("retained data returns on its own node. Omit --to, and move the volume afterward")
    if namespace not in session.names(NAMESPACES.path("")):
        raise UsageError(
            f"the namespace {namespace} was deleted. Create it, or restore it with all its objects: "
            f"edgekube backup restore --all --namespace {namespace}"
        )
    _recover(session, RecoveryRequest(namespace=namespace, volume=volume.metadata.name), options=options)
    return True


def select_retained(
    text: str, volumes: Sequence[LocalVolume], *, claims: Sequence[Claim], namespace: str
) -> LocalVolume | None:
    """Return the retained volume that a name selects, or None if the name is for a backup.

    Raises:
        UsageError: The name is ambiguous, or the volume's claim now has another volume.
    """
    retained = [each for each in volumes if each.spec.retention]
    names = {text, full_name(text, namespace)} if retained else set()
    found = [each for each in retained if names & {claim_of(each), each.metadata.name}]
    if not found:
        return None
    claim = claim_of(found[0])
    choices = "".join(f"\n  {_restore_hint(each)}" for each in found)
    if any(str(each) == claim and each.volume not in {"", found[0].metadata.name} for each in claims):
        message = (
            f"the claim {claim} was created again. To return to the retained data of the deleted one, stop "
            f"its pods, delete the new claim, and run:{choices}"
        )
        if claim not in names:
            raise UsageError(message)
        warn(message)
        return None
    if len(found) > 1:
        raise UsageError(f"the claim {claim} was deleted several times. Run one of these commands:{choices}")
    return found[0]


def _restore_hint(volume: LocalVolume) -> str:
    assert volume.spec.retention is not None
    return f"edgekube backup restore {volume.metadata.name}  # deleted at {volume.spec.retention.since}"


def _mention_retained(session: Session, namespace: str) -> None:
    for each in list_volumes(session):
        if each.spec.retention and namespace in {"", each.spec.claim_namespace}:
            warn(f"this restore omits retained data of {claim_of(each)}. To use it: {_restore_hint(each)}")


class _State(Enum):
    """The state of a namespace."""

    DELETED = auto()
    UNFINISHED = auto()
    COMPLETE = auto()


def _state_of(session: Session, namespace: str) -> _State:
    try:
        meta = session.get(NAMESPACES.path("", namespace))["metadata"]
    except NotFound:
        return _State.DELETED
    if "deletionTimestamp" in meta:
        return _State.DELETED
    return _State.UNFINISHED if UNFINISHED_RESTORE in meta.get("annotations", {}) else _State.COMPLETE


def _restore_namespace(session: Session, options: argparse.Namespace) -> bool:
    """Begin or resume the restore of a namespace. Return False if the command is for its volumes instead."""
    namespace = session.namespace
    request = RecoveryRequest(namespace=namespace, before=options.before, node=options.to or "")
    state = _state_of(session, namespace)
    if options.resume:
        _resume_namespace(session, request, state=state, options=options)
    elif state is _State.UNFINISHED:
        raise UsageError(
            f"the namespace {namespace} has an unfinished restore. To restore another state, delete the "
            f"namespace first. To finish the restore, run: {_resume_command(request)}"
        )
    elif state is _State.DELETED:
        _recover(session, request, options=options)
    else:
        return False
    return True


def _resume_namespace(
    session: Session, request: RecoveryRequest, *, state: _State, options: argparse.Namespace
) -> None:
    namespace = request.namespace
    if state is _State.DELETED:
        raise UsageError(f"the namespace {namespace} was deleted. To restore it, run this without --resume")
    if state is _State.UNFINISHED:
        try:
            _recover(session, request, options=options)
        except Conflict:
            # The server lets this request wait for an earlier attempt, which may then succeed.
            if _state_of(session, namespace) is not _State.COMPLETE:
                raise
        else:
            return
    _report_finished(namespace)


def _report_finished(name: str) -> None:
    print(f"{name} has no unfinished restore, so nothing was changed.")
    print("A node may still be downloading its data. To check that, run: edgekube status")


def _send(session: Session, request: RecoveryRequest) -> Recovery:
    with Progress("Searching for the data" if request.is_dry_run else "Creating the objects"):
        return msgspec.convert(
            session.client.send("POST", RECOVER_PATH, msgspec.to_builtins(request)), Recovery
        )


def _recover(session: Session, request: RecoveryRequest, *, options: argparse.Namespace) -> None:
    namespace = request.namespace
    planned = _send(session, replace(request, is_dry_run=True))
    if planned.claims:
        print_table(
            ["CLAIM", "DATA"], [[f"{namespace}/{each.name}", each.data or "none"] for each in planned.claims]
        )
        sys.stdout.flush()
    for warning in planned.warnings:
        warn(warning)
    if request.volume:
        confirm(options, f"The present users of the namespace {namespace} will get access to this data.")
    else:
        confirm(options, f"The namespace {namespace} will be restored from {planned.source}.")
    command = _resume_command(request)
    # A command that is killed, for example with its SSH session, cannot print this afterward.
    print(f"If this command ends early, run: {command}", file=sys.stderr)
    try:
        if planned.namespace and not options.resume:
            session.client.send("POST", NAMESPACES.path(""), planned.namespace)
        result = _restore(session, request, planned=planned)
        if not result.failures:
            _report(session, request, result=result, timeout_seconds=options.timeout)
    except BaseException:
        warn(f"the restore may be unfinished. To finish it, run: {command}")
        raise
    if result.failures:
        raise VolumeError(
            "\n".join((f"the restore is incomplete. Fix these causes, and run: {command}", *result.failures))
        )


def _resume_command(request: RecoveryRequest) -> str:
    selection = request.volume or f"--all --namespace {request.namespace}"
    return f"edgekube backup restore {selection} --resume"


def _restore(session: Session, request: RecoveryRequest, *, planned: Recovery) -> Recovery:
    result = _send(session, request)
    for warning in sorted(set(result.warnings).difference(planned.warnings)):
        warn(warning)
    return result


def _report(session: Session, request: RecoveryRequest, *, result: Recovery, timeout_seconds: float) -> None:
    """Wait for the data of each claim, and print the outcome. Raise VolumeError if some data is missing."""
    namespace = request.namespace
    if not request.volume:
        print(f"{namespace}: restored {result.object_count} objects from {result.source}", flush=True)
    failures = []
    for claim in result.claims:
        if failure := _wait_for_data(session, claim.volume, timeout_seconds=timeout_seconds):
            failures.append(f"{namespace}/{claim.name}: {failure}")
        else:
            print(f"{namespace}/{claim.name}: restored", flush=True)
    if failures:
        raise VolumeError("\n".join(failures))
    if not request.volume:
        _mention_retained(session, namespace)


def _wait_for_data(session: Session, name: str, *, timeout_seconds: float) -> str:
    """Wait until a volume has its data. Return the reason why it does not, or ""."""
    if not name:
        return "no data is left, so its pods wait. To start empty, delete the claim and create it again."
    annotations = session.get(PERSISTENT_VOLUMES.path("", name))["metadata"].get("annotations", {})
    if annotations.get(PROVISIONED_BY) != LOCAL_PATH:
        return ""
    hint = "The pods wait for the data. To see its state, run: edgekube volume list"
    with Progress(f"Waiting for the data of {name}"):
        for attempt in poll(timeout_seconds or math.inf, interval=POLL_SECONDS, note=hint):
            with attempt:
                volume = next((each for each in list_volumes(session) if each.metadata.name == name), None)
                if volume is None or volume.spec.retention or (primary := primary_of(volume)) is None:
                    continue
                if (report := report_of(volume, primary.node)) and report.state == "Ready":
                    return ""
                if report and report.message:
                    return f"{primary.node} reports: {report.message}. {hint}"
    return f"timed out. {hint}"
