"""Implement the built-in `edgekube delete`, which runs when kubectl is not installed.

The flags and messages follow `pkg/cmd/delete/delete.go` of kubectl.
"""

import argparse
import math
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from edgekube.api.errors import Forbidden, MethodNotAllowed, NotFound, StatusError
from edgekube.cli.kubectl.manifests import add_file_options, locate, read_manifests
from edgekube.cli.parsing import NotSupported, UsageError, add_duration, describe, duration
from edgekube.cli.progress import poll
from edgekube.cli.session import ResourceRef, Session, open_session
from edgekube.cli.terminal import warn
from edgekube.client.discovery import UnknownResource

POLL_SECONDS = 0.2
PROPAGATION_POLICIES = {
    "background": "Background",
    "foreground": "Foreground",
    "orphan": "Orphan",
    "true": "Background",
    "false": "Orphan",
}
FORCE_WARNING = (
    "Immediate deletion does not wait for confirmation that the running resource has been "
    "terminated. The resource may continue to run on the cluster indefinitely."
)


class Target(NamedTuple):
    """An object to delete. The namespace is "" if the object is cluster-scoped."""

    ref: ResourceRef
    namespace: str

    @property
    def path(self) -> str:
        """The object's URL path."""
        return self.ref.resource.path(self.namespace, self.ref.name)


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command waits until the objects are gone, unless you pass `--wait=false`.
        """,
        examples="""
        # Delete the objects in a manifest
        edgekube delete -f app.yaml

        # Delete the pods that have a label
        edgekube delete pods -l app=web
        """,
    )
    parser.add_argument(
        "what",
        nargs="*",
        metavar="RESOURCE",
        help="the objects to delete, as `TYPE NAME` or `TYPE/NAME`",
    )
    add_file_options(parser)
    parser.add_argument(
        "-l",
        "--selector",
        default="",
        help="delete the objects that match this label selector (default: none)",
    )
    parser.add_argument("--all", action="store_true", help="delete all objects of the type in the namespace")
    parser.add_argument(
        "--grace-period",
        type=_grace_period,
        default=-1,
        metavar="DURATION",
        help=(
            "the time that a pod gets to terminate. A value of 0 is treated as 1 second unless `--force` "
            "is given (default: the pod's own grace period)"
        ),
    )
    parser.add_argument("--now", action="store_true", help="the same as --grace-period=1")
    parser.add_argument(
        "--force",
        action="store_true",
        help="remove the object from the API at once, even if its containers are still running",
    )
    parser.add_argument(
        "--cascade",
        nargs="?",
        choices=tuple(PROPAGATION_POLICIES),
        const="background",
        default="background",
        metavar="POLICY",
        help="how to delete dependent objects. Attach the value with `=`",
    )
    parser.add_argument(
        "--ignore-not-found",
        action=argparse.BooleanOptionalAction,
        help=(
            "succeed if an object does not exist (default: true with `--all` or `--selector`, otherwise "
            "false)"
        ),
    )
    parser.add_argument(
        "--wait", action=argparse.BooleanOptionalAction, default=True, help="wait until the objects are gone"
    )
    add_duration(
        parser,
        "--timeout",
        default="0",
        text="how long to wait until the objects are gone (default: no limit)",
    )


def _grace_period(text: str) -> int:
    """Parse a grace period into whole seconds. As in kubectl, a negative number selects the default."""
    return int(text) if text.startswith("-") else math.ceil(duration(text))


def run(options: argparse.Namespace) -> None:
    """Delete the selected objects and wait until they are gone.

    Like kubectl, continue after an error.
    """
    _check_selection(options)
    body = _delete_options(options)
    forced = body.get("gracePeriodSeconds") == 0
    if forced:
        warn(FORCE_WARNING)
    ignore_not_found = options.ignore_not_found
    if ignore_not_found is None:
        ignore_not_found = options.all or options.selector
    errors: list[Exception] = []
    uids = {}
    with open_session(options) as session:
        targets = list(_targets(session, options, errors=errors))
        if options.namespace and any(not target.namespace for target in targets):
            warn("deleting cluster-scoped resources, not scoped to the provided namespace")
        for target in targets:
            try:
                uids[target] = _delete(session, target, body=body)
            except StatusError as error:
                if not (ignore_not_found and isinstance(error, NotFound)):
                    errors.append(error)
        if errors:
            raise ExceptionGroup("delete failed", errors)
        if not targets:
            print("No resources found")
        if options.wait:
            _wait_until_gone(session, uids, seconds=options.timeout)


def _check_selection(options: argparse.Namespace) -> None:
    """Reject contradictory `delete` arguments, which could delete more than the user intended."""
    if options.all and options.selector:
        raise UsageError("--all and --selector cannot be specified together")
    if options.filename and options.what:
        raise UsageError(
            "when paths, URLs, or stdin is provided as input, you may not specify resource arguments as well"
        )
    if options.filename and options.selector:
        raise NotSupported("--selector cannot be combined with --filename")
    if not options.filename and not options.what:
        raise UsageError("specify what to delete: TYPE NAME, TYPE/NAME or -f FILE")


def _delete_options(options: argparse.Namespace) -> dict[str, Any]:
    """Return the DeleteOptions that kubectl sends for the same flags."""
    seconds = options.grace_period
    if options.now:
        if seconds != -1:
            raise UsageError("--now and --grace-period cannot be specified together")
        seconds = 1
    if options.force:
        if seconds > 0:
            raise UsageError("--force and --grace-period greater than 0 cannot be specified together")
        seconds = 0
    elif seconds == 0:
        # Zero would remove the pod from the API while its containers still run, so it requires --force.
        seconds = 1
    body: dict[str, Any] = {"propagationPolicy": PROPAGATION_POLICIES[options.cascade]}
    if seconds >= 0:
        body["gracePeriodSeconds"] = seconds
    return body


def _targets(session: Session, options: argparse.Namespace, *, errors: list[Exception]) -> Iterator[Target]:
    """Yield the objects to delete.

    For each manifest that cannot be resolved, an error is appended to `errors`.
    """
    for manifest in read_manifests(options.filename, recursive=options.recursive):
        try:
            yield Target(*locate(session, manifest, namespace_flag=options.namespace))
        except (UnknownResource, UsageError) as error:
            errors.append(error)
    for ref in session.refs(options.what) if options.what else ():
        namespace = session.namespace if ref.resource.namespaced else ""
        selects = options.selector or options.all
        if ref.name and selects:
            raise UsageError("name cannot be provided when a selector is specified")
        if ref.name:
            yield Target(ref, namespace)
        elif selects:
            for item in session.get(session.path(ref), labelSelector=options.selector)["items"]:
                yield Target(ResourceRef(ref.resource, item["metadata"]["name"]), namespace)
        else:
            raise UsageError("resource(s) were provided, but no name was specified")


def _delete(session: Session, target: Target, *, body: dict[str, Any]) -> str:
    """Delete one object and print the result. Return the object's UID, or "" if it is unknown."""
    response = session.client.send("DELETE", target.path, body) or {}
    operation = "force deleted" if body.get("gracePeriodSeconds") == 0 else "deleted"
    where = f" from {target.namespace} namespace" if target.namespace else ""
    print(f'{target.ref.resource.type_name} "{target.ref.name}" {operation}{where}', flush=True)
    details = response.get("details" if response.get("kind") == "Status" else "metadata", {})
    return str(details.get("uid", ""))


def _wait_until_gone(session: Session, uids: dict[Target, str], *, seconds: float) -> None:
    """Wait until each object is deleted. An object that was recreated with a new UID counts as deleted."""
    remaining = deque(uids)
    for attempt in poll(seconds or math.inf, interval=POLL_SECONDS, announce=True):
        with attempt:
            while remaining and not _exists(session, remaining[0], uid=uids[remaining[0]]):
                remaining.popleft()
            if not remaining:
                return
    ref = remaining[0].ref
    raise UsageError(f"timed out waiting for the condition on {ref.resource.plural}/{ref.name}")


def _exists(session: Session, target: Target, *, uid: str) -> bool:
    try:
        return uid in {"", session.get(target.path)["metadata"].get("uid")}
    except (NotFound, Forbidden, MethodNotAllowed):
        # A user who may delete an object but not read it cannot wait. kubectl succeeds in that case.
        return False
