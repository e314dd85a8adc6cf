"""Read the manifests that the built-in `apply` and `delete` commands receive with `-f`."""

import argparse
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from edgekube.cli.parsing import NotSupported, UsageError
from edgekube.cli.session import ResourceRef, Session
from edgekube.lib.formats import yaml

SUFFIXES = {".yaml", ".yml", ".json"}
Manifest = dict[str, Any]


def add_file_options(parser: argparse.ArgumentParser) -> None:
    """Add the `-f` and `-R` options to `parser`."""
    parser.add_argument(
        "-f",
        "--filename",
        action="extend",
        type=lambda text: text.split(","),
        default=[],
        help="a manifest file, a folder of manifests, or - for standard input (default: none)",
    )
    parser.add_argument("-R", "--recursive", action="store_true", help="also read the subfolders of a folder")


def locate(session: Session, manifest: Manifest, *, namespace_flag: str) -> tuple[ResourceRef, str]:
    """Return the object that a manifest describes, and its namespace ("" if cluster-scoped).

    Args:
        session: The API session, which provides discovery and the default namespace.
        manifest: The parsed manifest.
        namespace_flag: The value of `--namespace`, or "" if it was not given.

    Raises:
        UnknownResource: The server does not serve the manifest's kind.
        UsageError: The manifest and the `--namespace` flag name different namespaces.
    """
    resource = session.discovery.of_kind(manifest["apiVersion"], manifest["kind"])
    ref = ResourceRef(resource, manifest["metadata"]["name"])
    if not resource.namespaced:
        return ref, ""
    namespace = manifest["metadata"].get("namespace") or session.namespace
    if namespace_flag and namespace != namespace_flag:
        raise UsageError(
            f'the namespace from the provided object "{namespace}" does not match the namespace '
            f"\"{namespace_flag}\". You must pass '--namespace={namespace}' to perform this operation."
        )
    return ref, namespace


def read_manifests(names: Iterable[str], *, recursive: bool) -> Iterator[Manifest]:
    """Yield every object in the named files and folders. A List yields its items.

    Raises:
        UsageError: A file cannot be read, or an object has no valid apiVersion, kind or name.
    """
    for name in names:
        for source, text in _texts(name, recursive=recursive):
            try:
                documents = yaml.load_all(text)
            except yaml.YamlError as error:
                raise UsageError(f"{source}: {error}") from error
            for document in documents:
                if document is not None:
                    yield from _objects(document, source)


def _objects(document: Any, source: str) -> Iterator[Manifest]:
    if not isinstance(document, dict):
        raise UsageError(f"{source}: a manifest must be an object, got {document!r}")
    for field in ("apiVersion", "kind"):
        if not document.get(field):
            raise UsageError(f"{source}: {field} is missing from the manifest")
        if not isinstance(document[field], str):
            raise UsageError(f"{source}: {field} must be a string, got {document[field]!r}")
    if document["kind"].endswith("List") and isinstance(document.get("items"), list):
        for item in document["items"]:
            yield from _objects(item, source)
    else:
        _check_metadata(document.get("metadata") or {}, source)
        yield document


def _check_metadata(metadata: Any, source: str) -> None:
    if not isinstance(metadata, dict):
        raise UsageError(f"{source}: metadata must be an object, got {metadata!r}")
    if not metadata.get("name"):
        raise UsageError(f"{source}: metadata.name is missing from the manifest")
    for field in ("name", "namespace"):
        if not isinstance(metadata.get(field) or "", str):
            raise UsageError(
                f"{source}: metadata.{field} must be a string, got {metadata[field]!r}. Put it in quotes."
            )
    if not isinstance(metadata.get("annotations") or {}, dict):
        raise UsageError(f"{source}: metadata.annotations must be an object, got {metadata['annotations']!r}")


def _texts(name: str, *, recursive: bool) -> Iterator[tuple[str, str]]:
    if name == "-":
        yield "standard input", _decoded(sys.stdin.buffer.read, "standard input")
        return
    if name.startswith(("http://", "https://")):
        raise NotSupported(f"{name}: reading a URL is not supported. Download the file first.")
    path = Path(name)
    files = [path]
    if path.is_dir():
        found = sorted(path.rglob("*") if recursive else path.iterdir())
        files = [file for file in found if file.suffix in SUFFIXES and file.is_file()]
    for file in files:
        yield str(file), _decoded(file.read_bytes, str(file))


def _decoded(read: Callable[[], bytes], source: str) -> str:
    try:
        return read().decode("utf-8-sig")
    except OSError as error:
        raise UsageError(f"{source}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"{source}: not a UTF-8 text file: {error.reason} at byte {error.start}") from error
