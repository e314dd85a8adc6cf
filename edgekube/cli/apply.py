"""`edgekube apply`: create or update resources from manifests."""

import argparse
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from edgekube.api.errors import NotFound
from edgekube.cli.parsing import NotSupported, UsageError
from edgekube.cli.session import ResourceRef, Session, open_session
from edgekube.lib import yaml

LAST = "kubectl.kubernetes.io/last-applied-configuration"
SUFFIXES = {".yaml", ".yml", ".json"}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `apply`."""
    parser.add_argument(
        "-f", "--filename", action="append", default=[], help="file, folder or - for standard input"
    )
    parser.add_argument("-R", "--recursive", action="store_true", help="folders with all below them")


def run(options: argparse.Namespace) -> int:
    """Apply: create what is missing, merge-patch what differs (three-way, against the last applied manifest)."""
    if not options.filename:
        raise UsageError("name a file, a folder or - for standard input: edgekube apply -f FILE")
    wanted = list(manifests(options.filename, recursive=options.recursive))
    if not wanted:
        raise UsageError("no objects passed to apply")
    with open_session(options) as session:
        for manifest in wanted:
            row = session.discovery.of_kind(manifest["apiVersion"], manifest["kind"])
            ref = ResourceRef(row, manifest["metadata"]["name"])
            print(f"{ref} {_apply(session, ref, manifest)}")
    return 0


def _apply(session: Session, ref: ResourceRef, manifest: dict[str, Any]) -> str:
    """Make one manifest true and return what happened."""
    row = ref.resource
    space = manifest["metadata"].get("namespace") or session.namespace
    if row.namespaced:
        manifest["metadata"]["namespace"] = space
    text = json.dumps(manifest, ensure_ascii=False, separators=(",", ":"), default=str)
    notes = {**(manifest["metadata"].get("annotations") or {}), LAST: text + "\n"}
    wanted = json.loads(text)
    wanted["metadata"]["annotations"] = notes
    query = {"fieldManager": "edgekube-apply", "fieldValidation": "Strict"}
    try:
        live = session.get(row.path(space, ref.name))
    except NotFound:
        session.client.send("POST", row.path(space), wanted, query=query)
        return "created"
    patch = three_way(last_applied(live), wanted, live)
    if not patch:
        return "unchanged"
    kind = "application/merge-patch+json"
    session.client.send("PATCH", row.path(space, ref.name), patch, query=query, content_type=kind)
    return "configured"


def last_applied(live: dict[str, Any]) -> dict[str, Any]:
    """Return the manifest applied last, {} when there was none."""
    text = (live["metadata"].get("annotations") or {}).get(LAST, "")
    tree = json.loads(text) if text else {}
    return tree if isinstance(tree, dict) else {}


def three_way(last: Any, modified: Any, live: Any) -> dict[str, Any]:
    """Return the merge patch (RFC 7386) that takes `live` to `modified` and drops what only `last` had."""
    patch: dict[str, Any] = {name: None for name in last if name not in modified and name in live}
    for name, value in modified.items():
        now = live.get(name)
        if isinstance(value, dict) and isinstance(now, dict):
            before = last.get(name)
            if inner := three_way(before if isinstance(before, dict) else {}, value, now):
                patch[name] = inner
        elif not covers(now, value):
            patch[name] = value
    return patch


def covers(live: Any, modified: Any) -> bool:
    """Tell whether `live` is `modified` plus what the server filled in (in lists: element by element)."""
    if isinstance(modified, dict) and isinstance(live, dict):
        return all(name in live and covers(live[name], value) for name, value in modified.items())
    if isinstance(modified, list) and isinstance(live, list):
        return len(modified) == len(live) and all(covers(a, b) for a, b in zip(live, modified, strict=True))
    return bool(live == modified)


def manifests(names: Iterable[str], *, recursive: bool) -> Iterator[dict[str, Any]]:
    """Yield every object in the files, folders and standard input named; Lists are taken apart."""
    for name in names:
        for source, text in _texts(name, recursive=recursive):
            try:
                documents = yaml.load_all(text)
            except yaml.YamlError as error:
                raise UsageError(f"{source}: {error}") from error
            for document in documents:
                if document is not None:
                    yield from _objects(document, source)


def _objects(document: Any, source: str) -> Iterator[dict[str, Any]]:
    if not isinstance(document, dict):
        raise UsageError(f"{source}: not an object")
    for field in ("apiVersion", "kind"):
        if not document.get(field):
            raise UsageError(f"{source}: {field} is missing")
        if not isinstance(document[field], str):
            raise UsageError(f"{source}: {field}: {document[field]!r} is no text")
    if document["kind"].endswith("List") and isinstance(document.get("items"), list):
        for item in document["items"]:
            yield from _objects(item, source)
    elif not isinstance(metadata := document.get("metadata") or {}, dict):
        raise UsageError(f"{source}: metadata: {metadata!r} is no object")
    elif not metadata.get("name"):
        raise UsageError(f"{source}: metadata.name is missing")
    elif wrong := [each for each in ("name", "namespace") if not isinstance(metadata.get(each) or "", str)]:
        raise UsageError(
            f"{source}: metadata.{wrong[0]}: {metadata[wrong[0]]!r} is no text; write it in quotes"
        )
    else:
        yield document


def _texts(name: str, *, recursive: bool) -> Iterator[tuple[str, str]]:
    if name == "-":
        yield "standard input", _decoded(sys.stdin.buffer.read(), "standard input")
        return
    if name.startswith(("http://", "https://")):
        raise NotSupported(f"{name}: download it first, e.g. by curl; or install kubectl, which does")
    path = Path(name)
    if path.is_dir():
        found = sorted(path.rglob("*") if recursive else path.iterdir())
        for file in found:
            if file.suffix in SUFFIXES and file.is_file():
                yield str(file), _read(file)
        return
    yield name, _read(path)


def _read(path: Path) -> str:
    try:
        return _decoded(path.read_bytes(), str(path))
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error


def _decoded(data: bytes, source: str) -> str:
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UsageError(f"{source}: not a UTF-8 text: {error.reason} at byte {error.start}") from error
