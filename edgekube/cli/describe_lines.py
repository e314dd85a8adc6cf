"""The layout that all descriptions share."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from edgekube.cli.output import plain_table

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
WIDTH = 16


def header_of(tree: Mapping[str, Any]) -> Iterator[str]:
    """Yield what all objects begin with."""
    meta = tree["metadata"]
    yield pair("Name", meta["name"])
    if meta.get("namespace"):
        yield pair("Namespace", meta["namespace"])
    yield from mapping("Labels", meta.get("labels"))
    notes = {name: value for name, value in (meta.get("annotations") or {}).items() if name != LAST_APPLIED}
    yield from mapping("Annotations", notes)
    for owner in meta.get("ownerReferences") or ():
        if owner.get("controller"):
            yield pair("Controlled By", f"{owner['kind']}/{owner['name']}")
    if meta.get("finalizers"):
        yield pair("Finalizers", ", ".join(meta["finalizers"]))
    yield pair("Terminating" if meta.get("deletionTimestamp") else "Created", meta.get("deletionTimestamp") or meta.get("creationTimestamp", ""))  # fmt: skip


def pair(name: str, value: object, *, indent: int = 0) -> str:
    """Return an aligned line."""
    return f"{' ' * indent}{name + ':':<{WIDTH}} {value}"


def mapping(name: str, values: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield `name=value` below each other, `<none>` for an empty mapping."""
    title = name + ":"
    for key, value in sorted((values or {}).items()):
        yield f"{title:<{WIDTH}} {key}={value}"
        title = ""
    if title:
        yield pair(name, "<none>")


def conditions(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the table of an object's conditions; reasons stand where something is worth one."""
    yield "Conditions:"
    cells = [[each["type"], each["status"], each.get("reason", ""), each.get("message", "")] for each in rows]
    width = 4 if any(row[3] for row in cells) else 3 if any(row[2] for row in cells) else 2
    header = ["Type", "Status", "Reason", "Message"][:width]
    yield from indented(plain_table(header, [row[:width] for row in cells]))


def indented(text: str) -> Iterator[str]:
    """Yield lines two spaces in."""
    yield from (f"  {line}" for line in text.splitlines())
