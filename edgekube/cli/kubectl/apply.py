"""Implement the built-in `edgekube apply`, which runs when kubectl is not installed.

The server merges each manifest into the live object with server-side apply (KEP-555). Plain `kubectl apply`
uses client-side apply, and a user may alternate between the two on one object. Two steps make that safe:

- The manifest is also stored in the last-applied annotation, which kubectl uses to find removed fields.
- Server-side apply removes a field only if no other field manager owns it. Before applying, this command
  therefore takes ownership of the fields that were in the last applied manifest and are missing from the new
  one.
"""

import argparse
from typing import Any

from edgekube.api.errors import Conflict, NotFound, StatusError
from edgekube.api.helpers.last_applied import FIELD_MANAGER, claim_removed_fields, with_last_applied
from edgekube.cli.kubectl.manifests import Manifest, add_file_options, locate, read_manifests
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import Session, open_session
from edgekube.cli.terminal import warn
from edgekube.client.discovery import UnknownResource

CLAIM_ATTEMPTS = 5


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command uses server-side apply. You can alternate between it and `kubectl apply` on the same
        object.
        """,
        examples="""
        # Apply a manifest
        edgekube apply -f app.yaml

        # Apply all manifests in a directory and its subdirectories
        edgekube apply -R -f manifests/
        """,
    )
    add_file_options(parser)


def run(options: argparse.Namespace) -> None:
    """Apply every manifest.

    Like kubectl, continue after a rejected object and report the errors at the end.
    """
    if not options.filename:
        raise UsageError("specify a file, a folder, or - for standard input: edgekube apply -f FILE")
    manifests = list(read_manifests(options.filename, recursive=options.recursive))
    if not manifests:
        raise UsageError("no objects passed to apply")
    errors: list[Exception] = []
    with open_session(options) as session:
        for manifest in manifests:
            try:
                ref, namespace = locate(session, manifest, namespace_flag=options.namespace)
                path = ref.resource.path(namespace, ref.name)
                print(
                    ref, _apply(session, path, configuration=_configuration(manifest, namespace)), flush=True
                )
            except (StatusError, UnknownResource, UsageError) as error:
                errors.append(error)
    if errors:
        raise ExceptionGroup("apply failed", errors)


def _configuration(manifest: Manifest, namespace: str) -> Manifest:
    """Return the body of the server-side apply request for a manifest."""
    metadata = {
        name: value
        for name, value in manifest["metadata"].items()
        if name not in {"namespace", "managedFields"}
    }
    if namespace:
        metadata["namespace"] = namespace
    configuration: Manifest = _without_nulls(with_last_applied({**manifest, "metadata": metadata}))
    return configuration


def _without_nulls(value: Any) -> Any:
    """Remove null fields, which kubectl treats as unset but server-side apply would store."""
    if isinstance(value, dict):
        return {name: _without_nulls(item) for name, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value


def _apply(session: Session, path: str, *, configuration: Manifest) -> str:
    """Apply one object, and return "created", "configured" or "unchanged"."""
    before = _claim_removed_fields(session, path, configuration=configuration)
    # kubectl apply overwrites values that others have changed, so conflicts are forced.
    query = {"fieldManager": FIELD_MANAGER, "force": "true", "fieldValidation": "Strict"}
    after = session.client.send(
        "PATCH", path, configuration, query=query, content_type="application/apply-patch+yaml"
    )
    if before is None:
        return "created"
    if after["metadata"].get("deletionTimestamp"):
        name = after["metadata"]["name"]
        warn(f"Detected changes to resource {name} which is currently being deleted.")
    return "unchanged" if _content(before) == _content(after) else "configured"


def _claim_removed_fields(session: Session, path: str, *, configuration: Manifest) -> Manifest | None:
    """Take ownership of the fields that were removed from the manifest.

    Returns:
        The live object, or None if it does not exist yet.
    """
    attempts_left = CLAIM_ATTEMPTS
    while True:
        try:
            live: Manifest = session.get(path)
        except NotFound:
            return None
        entries = claim_removed_fields(live, configuration)
        if entries is None:
            return live
        patch = {
            "metadata": {"managedFields": entries, "resourceVersion": live["metadata"]["resourceVersion"]}
        }
        try:
            session.patch(path, patch)
        except Conflict:
            attempts_left -= 1
            if not attempts_left:
                raise
        else:
            return live


def _content(live: Manifest) -> Manifest:
    """Return an object with its managedFields, resourceVersion and status cleared.

    These fields can change even if applying the manifest had no effect.
    """
    metadata = {**live["metadata"], "managedFields": None, "resourceVersion": None}
    return {**live, "metadata": metadata, "status": None}
