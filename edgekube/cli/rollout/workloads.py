"""Find the workload that a `rollout` command names, with its StagedRollout and its revisions."""

import argparse
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, rollout_name
from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.helpers.rollouts import Workload
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.types import apps_v1
from edgekube.cli.names import Name, not_found, parse_name
from edgekube.cli.parsing import NotSupported, UsageError
from edgekube.cli.progress import poll, retry_during_outage
from edgekube.cli.session import METADATA_LIST, Session
from edgekube.lib.formats.integers import parse_unsigned

TYPES: dict[str, type[Workload]] = {
    "daemonset": apps_v1.DaemonSet,
    "deployment": apps_v1.Deployment,
    "statefulset": apps_v1.StatefulSet,
}
SHORT_NAMES = {"ds": "daemonset", "deploy": "deployment", "sts": "statefulset"}
CHANGE_CAUSE = "kubernetes.io/change-cause"
POLL_SECONDS = 1.0
MAX_CONTROLLER_DELAY_SECONDS = 30.0


class Target(NamedTuple):
    """A workload, and its StagedRollout if it names a policy."""

    name: Name
    workload: Workload
    rollout: StagedRollout | None


class Revision(NamedTuple):
    """One pod template in the history of a workload."""

    number: int
    hash: str
    template: dict[str, Any]
    cause: str


def add_workload(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names a workload."""
    parser.add_argument(
        "workload", nargs="+", help="one workload, such as `web`, `deployment/web` or `Deployment shop/web`"
    )


def path_of(name: Name) -> str:
    """Return the URL path of an object in the group `apps`. An empty name or namespace selects all."""
    scope = f"namespaces/{name.namespace}/" if name.namespace else ""
    return f"/apis/apps/v1/{scope}{name.kind}s/{name.name}".rstrip("/")


def find(session: Session, words: Sequence[str]) -> Target:
    """Return the workload that the arguments name. Its kind is optional if the name is unique.

    Raises:
        UsageError: No workload matches, or several do.
    """
    if len(words) > 2 or any("/" in word for word in words[:-1]):
        raise NotSupported("specify only one workload")
    given = parse_name(" ".join(words), (*TYPES, *SHORT_NAMES), namespace=session.namespace)
    kinds = [SHORT_NAMES.get(given.kind, given.kind)] if given.kind else list(TYPES)
    found = []
    for kind in kinds:
        with suppress(NotFound):
            found.append(read(session, given._replace(kind=kind)))
    if len(found) > 1:
        raise UsageError(f"specify {' or '.join(str(each.name) for each in found)}")
    if found:
        return found[0]
    if given.name.removesuffix("s") in {*TYPES, "deploy"} or given.name in SHORT_NAMES:
        raise NotSupported("specify the name of the workload")
    known = []
    with suppress(Forbidden):
        for kind in TYPES:
            items = session.get(path_of(Name(kind, "", "")), METADATA_LIST)["items"] or ()
            known += [f"{kind}/{each['metadata']['namespace']}/{each['metadata']['name']}" for each in items]
    raise not_found("workload", str(given), known)


def read(session: Session, name: Name) -> Target:
    """Return a workload and its rollout, after their status describes the latest changes to both.

    An outage fails the first request at once. A later one starts the wait again when the server is back.
    """

    def wait() -> Target:
        for _ in poll(MAX_CONTROLLER_DELAY_SECONDS, interval=POLL_SECONDS):
            if target := _read_if_processed(session, name):
                return target
        raise NotSupported(f"the server has not processed the latest change of {name}. Check its events")

    return _read_if_processed(session, name) or retry_during_outage(
        wait, MAX_CONTROLLER_DELAY_SECONDS, interval=POLL_SECONDS
    )


def _read_if_processed(session: Session, name: Name) -> Target | None:
    workload: Workload = msgspec.convert(session.get(path_of(name)), TYPES[name.kind])
    generation = workload.metadata.generation or 0
    if workload.metadata.annotations.get(POLICY_ANNOTATION):
        selector = f"metadata.name={rollout_name(name.kind, name.name)}"
        for rollout in list_rollouts(session, name.namespace, fieldSelector=selector):
            has_seen_spec = rollout.status.observed_generation == rollout.metadata.generation
            # A change that has an obstacle does not become a revision.
            required = generation - 1 if rollout.status.config_obstacle else generation
            if has_seen_spec and rollout.status.workload_generation >= required:
                return Target(name, workload, rollout)
    elif workload.status is not None and workload.status.observed_generation == generation:
        return Target(name, workload, None)
    return None


def list_rollouts(session: Session, namespace: str, **query: str) -> list[StagedRollout]:
    """Return the StagedRollouts of a namespace, or of all namespaces if it is ""."""
    return msgspec.convert(
        session.get(STAGED_ROLLOUTS.path(namespace), **query)["items"], list[StagedRollout]
    )


def revisions_of(session: Session, target: Target) -> list[Revision]:
    """Return the revisions that the server keeps of a workload, oldest first."""
    kind = "replicaset" if target.name.kind == "deployment" else "controllerrevision"
    revisions = []
    for item in session.get(path_of(Name(kind, target.name.namespace, "")))["items"]:
        meta = item["metadata"]
        if any(owner["uid"] == target.workload.metadata.uid for owner in meta.get("ownerReferences", ())):
            annotations = meta.get("annotations", {})
            number = (
                item.get("revision")
                or parse_unsigned(annotations.get("deployment.kubernetes.io/revision", ""))
                or 0
            )
            template = item.get("data", item)["spec"]["template"]
            template.pop("$patch", None)
            template.get("metadata", {}).get("labels", {}).pop("pod-template-hash", None)
            revisions.append(
                Revision(number, meta["name"].rpartition("-")[2], template, annotations.get(CHANGE_CAUSE, ""))
            )
    return sorted(revisions, key=lambda revision: revision.number)
