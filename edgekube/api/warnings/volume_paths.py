"""Warns about overlapping file paths in ConfigMap, Secret, downward API and projected volumes."""

from collections.abc import Iterable, Iterator

from edgekube.lib.json_types import JsonObject

Files = list[tuple[str, str]]
"""Pairs of a file path and a description of its source.

The description is "" if the volume has only one source.
"""
SOURCES = {
    "configMap": ("ConfigMap", "name"),
    "secret": ("Secret", "secretName"),
    "downwardAPI": ("DownwardAPI", ""),
}


def overlapping_paths(volumes: Iterable[JsonObject]) -> Iterator[str]:
    """Yield a warning for each pair of overlapping file paths within a volume."""
    for volume in volumes:
        name = volume.get("name", "")
        for field, (kind, name_field) in SOURCES.items():
            items = (volume.get(field) or {}).get("items")
            if items and len(items) > 1:
                description = f'{kind} "{volume[field].get(name_field, "")}"' if name_field else kind
                yield from _overlap_warnings(
                    [(item.get("path", ""), "") for item in items], name, description
                )
        sources = (volume.get("projected") or {}).get("sources") or ()
        if not all(sources):
            yield f'volume "{name}" (Projected) has no sources provided'
        if len(sources) > 1:
            yield from _overlap_warnings(
                [file for source in sources for file in _projected(source)], name, "Projected"
            )


def _projected(source: JsonObject) -> Files:
    if token := source.get("serviceAccountToken"):
        return [(token.get("path", ""), "ServiceAccountToken")]
    for field, (kind, name_field) in SOURCES.items():
        if found := source.get(field):
            origin = f'{kind} "{found.get("name", "")}"' if name_field else kind
            return [(item.get("path", ""), origin) for item in found.get("items") or ()]
    return []


def _overlap_warnings(files: Files, volume: str, description: str) -> Iterator[str]:
    seen: Files = []
    for path, source in files:
        current = path.rstrip("/")
        for other, origin in seen:
            if current and other and _overlaps(current, other):
                one = _format_path(current, source)
                two = _format_path(other, origin)
                yield f'volume "{volume}" ({description}): overlapping paths: {one} with {two}'
        seen.append((current, source))


def _format_path(path: str, source: str) -> str:
    return f'"{path}" ({source})' if source else f'"{path}"'


def _overlaps(one: str, other: str) -> bool:
    """Return whether two file paths are equal, or one is a directory above the other."""
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")
