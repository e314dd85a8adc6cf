"""Add a change to the carrier, the DaemonSet that `edgekube.install.host_changes` describes."""

import argparse
import base64
import math
import secrets
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.host_changes import ANNOTATION, IMAGE_PREFIX, NAME, NAMESPACE, UPDATES, Change, Request
from edgekube.api.errors import AlreadyExists, Invalid
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.cli.image.push import wait_until_stored
from edgekube.cli.names import Name, node_name, select
from edgekube.cli.parsing import UsageError, add_duration
from edgekube.cli.progress import Progress, poll
from edgekube.cli.rollout import workloads
from edgekube.cli.session import Session
from edgekube.install.host_changes import manifests

CARRIER = Name("daemonset", NAMESPACE, NAME)
SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets"
SELECTOR = f"{manifests.LABEL}={NAME}"
EXCLUSION_HINT = f"To leave a node out, run: kubectl label node NODE {manifests.EXCLUSION_LABEL}=true"
REQUEST_PATH = f"/spec/template/metadata/annotations/{ANNOTATION.replace('/', '~1')}"
START_SECONDS = 180.0
COPY_SECONDS = 600.0


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that all changes have."""
    parser.add_argument(
        "--node",
        action="append",
        default=[],
        type=node_name,
        help="change only this node (default: all nodes)",
    )
    add_duration(parser, "--timeout", default="5m", text="how long each machine may take to become healthy")


def new_change(session: Session, options: argparse.Namespace, *, kind: str) -> Change:
    """Return a change with the common options. Raise UsageError unless the user is an administrator."""
    if options.timeout <= 0:
        raise UsageError("--timeout must be longer than 0s")
    # The server enforces this too, but only after a package has been uploaded.
    if not session.is_allowed(verb="*", group="*", resource="*"):
        raise UsageError("only an administrator of the whole cluster can change its machines")
    known = included_nodes(session)
    nodes = tuple(sorted({select("node", name, known) for name in options.node}))
    return Change(id=secrets.token_hex(5), kind=kind, seconds=math.ceil(options.timeout), nodes=nodes)


def included_nodes(session: Session) -> dict[str, Any]:
    """Return the Nodes that take part in changes, by name."""
    items = session.get("/api/v1/nodes", labelSelector=f"!{manifests.EXCLUSION_LABEL}")["items"]
    return {each["metadata"]["name"]: each for each in items}


def submit(
    session: Session,
    change: Change,
    *,
    summary: str,
    packages: Mapping[str, Path] | None = None,
    profile: bytes = b"",
) -> None:
    """Start the rollout of a change.

    The new revision extends the stable one, so it leaves out a change that was rolled back.

    Args:
        summary: The text for `edgekube rollout history`.
        packages: The package for each Kubernetes architecture, if the change is an upgrade.
        profile: The content of a network profile.
    """
    _create_carrier(session)
    latest, stable, templates = _read_templates(session)
    request = _request_of(stable)
    # After any change, a pod may fail because it cannot undo that one. This change may then be the repair.
    _await_pods(session, change, must_be_ready=not any(_request_of(each).changes for each in templates))
    image = (
        _push(session, change.id, packages=packages) if packages else stable["spec"]["containers"][0]["image"]
    )
    # Security updates are frequent and are never undone, so the list keeps only the last ones.
    kept = (
        each for each in request.changes if not (each.kind == change.kind == UPDATES and not change.nodes)
    )
    request = replace(request, changes=(*kept, change))
    review = session.client.send("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", {})
    values = {
        REQUEST_PATH: request.encode(),
        "/spec/template/spec/containers/0/image": image,
        f"/metadata/annotations/{workloads.CHANGE_CAUSE.replace('/', '~1')}": (
            f"{summary}, by {review['status']['userInfo']['username']}"
        ),
    }
    patch = [
        # The generation is no sign of another command, because the server also changes the template.
        {"op": "test", "path": REQUEST_PATH, "value": latest},
        *({"op": "add", "path": path, "value": value} for path, value in values.items()),
    ]
    try:
        session.client.send(
            "PATCH", workloads.path_of(CARRIER), patch, content_type="application/json-patch+json"
        )
    except Invalid as error:
        raise UsageError(f"nothing was changed. Another change may have just begun: {error}") from error
    _store_profiles(session, request, profile=profile)
    print(f"The change has begun. To follow it, run: edgekube rollout status {CARRIER}")


def _create_carrier(session: Session) -> None:
    """Create the objects that are missing. A new DaemonSet has no waves, so it starts without a change."""
    objects = {
        "/apis/scheduling.k8s.io/v1/priorityclasses": manifests.priority_class(),
        f"/apis/edgekube.io/v1/namespaces/{NAMESPACE}/rolloutpolicies": manifests.policy(),
    }
    daemon_sets = workloads.path_of(CARRIER._replace(name=""))
    if NAME not in session.names(daemon_sets):
        series = secrets.token_hex(5)
        objects[daemon_sets] = manifests.daemon_set(
            Request(series=series), _push(session, series, packages={})
        )
    for path, body in objects.items():
        with suppress(AlreadyExists):
            session.client.send("POST", path, body)


def _read_templates(session: Session) -> tuple[str, dict[str, Any], list[dict[str, Any]]]:
    """Return the carrier's latest request, its stable template, and the templates of all revisions.

    Raises:
        UsageError: A rollout is in progress.
    """
    target = workloads.read(session, CARRIER)
    if target.rollout is None:
        raise UsageError(f"{CARRIER} names no RolloutPolicy, so it would change all nodes at once")
    status = target.rollout.status
    if status.phase not in {"Complete", "RolledBack"}:
        raise UsageError(
            f"the previous change has not finished. {status.message}\n"
            f"Wait for it, or run: edgekube rollout abort {CARRIER}"
        )
    templates = {each.hash: each.template for each in workloads.revisions_of(session, target)}
    meta = target.workload.spec.template.metadata
    latest = meta.annotations.get(ANNOTATION, "") if meta else ""
    return latest, templates[status.stable_revision], list(templates.values())


def _request_of(template: Mapping[str, Any]) -> Request:
    return msgspec.json.decode(template["metadata"]["annotations"][ANNOTATION], type=Request)


def _await_pods(session: Session, change: Change, *, must_be_ready: bool) -> None:
    """Wait until each online node of a change has a carrier, because its first pod would skip the trial."""
    condition = "Ready" if must_be_ready else "PodScheduled"
    lacking: list[str] = []
    with Progress("Preparing the nodes"):
        for attempt in poll(START_SECONDS, interval=workloads.POLL_SECONDS, note="Nothing was changed."):
            with attempt:
                pods = session.get(f"/api/v1/namespaces/{NAMESPACE}/pods", labelSelector=SELECTOR)["items"]
                prepared = {
                    each["spec"].get("nodeName") for each in pods if is_condition_true(each, condition)
                }
                online = {
                    name for name, each in included_nodes(session).items() if is_condition_true(each, "Ready")
                }
                lacking = sorted(online.intersection(change.nodes or online) - prepared)
                if prepared and not lacking:
                    return
    raise UsageError(
        f"nothing was changed, because the pod of {CARRIER} does not run on "
        f"{', '.join(lacking) or 'any node'}. "
        "A node needs the Debian package and room for one more pod. For the cause, run: edgekube status\n"
        f"{EXCLUSION_HINT}"
    )


def _push(session: Session, tag: str, *, packages: Mapping[str, Path]) -> str:
    """Push an image for the carrier, and return its name."""
    from edgekube.client.image_push import push_layout  # noqa: PLC0415 - slow to import
    from edgekube.lib.oci.image_layout import build_layout  # noqa: PLC0415

    image = IMAGE_PREFIX + tag
    with tempfile.TemporaryDirectory(prefix="edgekube-") as name, Progress("Uploading"):
        archives = manifests.write_images(Path(name), image, packages=packages)
        layout = build_layout(archives, Path(name), image=image)
        result = push_layout(session.client, layout, namespace=NAMESPACE, image=image)
        wait_until_stored(session, result, seconds=COPY_SECONDS, note="Nothing was changed.")
    return image


def _store_profiles(session: Session, request: Request, *, profile: bytes) -> None:
    """Store the profile of the last change for its nodes, and delete those of withdrawn changes."""
    change = request.changes[-1]
    for node in change.nodes if profile else ():
        secret = manifests.profile_secret(node) | {"data": {change.id: base64.b64encode(profile).decode()}}
        try:
            session.client.send("POST", SECRETS, secret)
        except AlreadyExists:
            session.patch(f"{SECRETS}/{secret['metadata']['name']}", secret)
    for secret in session.get(SECRETS, labelSelector=SELECTOR)["items"]:
        if withdrawn := secret.get("data", {}).keys() - {each.id for each in request.changes}:
            session.patch(f"{SECRETS}/{secret['metadata']['name']}", {"data": dict.fromkeys(withdrawn)})
