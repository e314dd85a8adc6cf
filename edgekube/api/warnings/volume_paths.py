"""Warnings of overlapping paths in projected volumes."""

from collections.abc import Iterable, Iterator

from edgekube.lib.json_types import JsonObject

Files = list[tuple[str, str]]
"""Paths, and where each comes from in text ("" where there is only one place)."""
SOURCES = {
    "configMap": ("ConfigMap", "name"),
    "secret": ("Secret", "secretName"),
    "downwardAPI": ("DownwardAPI", ""),
}


def overlapping_paths(volumes: Iterable[JsonObject]) -> Iterator[str]:
    """Yield the paths of each volume that get in each other's way."""
    for volume in volumes:
        name = volume.get("name", "")
        for field, (kind, named) in SOURCES.items():
            items = (volume.get(field) or {}).get("items")
            if items and len(items) > 1:
                what = f'{kind} "{volume[field].get(named, "")}"' if named else kind
                yield from _told([(item.get("path", ""), "") for item in items], name, what)
        sources = (volume.get("projected") or {}).get("sources") or ()
        if not all(sources):
            yield f'volume "{name}" (Projected) has no sources provided'
        if len(sources) > 1:
            yield from _told([file for source in sources for file in _projected(source)], name, "Projected")


def _projected(source: JsonObject) -> Files:
    if token := source.get("serviceAccountToken"):
        return [(token.get("path", ""), "ServiceAccountToken")]
    for field, (kind, named) in SOURCES.items():
        if found := source.get(field):
            where = f'{kind} "{found.get("name", "")}"' if named else kind
            return [(item.get("path", ""), where) for item in found.get("items") or ()]
    return []


def _told(files: Files, volume: str, what: str) -> Iterator[str]:
    seen: Files = []
    for path, source in files:
        mine = path.rstrip("/")
        for other, where in seen:
            if mine and other and _within(mine, other):
                one = _shown(mine, source)
                two = _shown(other, where)
                yield f'volume "{volume}" ({what}): overlapping paths: {one} with {two}'
        seen.append((mine, source))


def _shown(path: str, source: str) -> str:
    return f'"{path}" ({source})' if source else f'"{path}"'


def _within(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")
