"""Warnings of duplicate container ports."""

from collections.abc import Iterator, Sequence

from edgekube.lib.json_types import JsonObject

MOST_COMPARED = 16
"""Definitions of one port that later ones are compared with: a pod may have thousands."""


def ports(containers: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    """Yield duplicate ports, by number or by name; containers come with their paths."""
    found = [
        (port, f"{path}.ports[{index}]")
        for container, path in containers
        for index, port in enumerate(container.get("ports") or ())
    ]
    if found:
        yield from _numbers(found)
        yield from _names(found)


def _numbers(found: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    seen: dict[tuple[int, str], list[tuple[JsonObject, str]]] = {}
    for port, path in found:
        others = seen.setdefault((port.get("containerPort", 0), port.get("protocol", "TCP")), [])
        for other, where in others:
            if how := _clash(port, other):
                yield f"{path}: {how} port definition with {where}"
        if len(others) < MOST_COMPARED:
            others.append((port, path))


def _clash(one: JsonObject, other: JsonObject) -> str:
    (host, number), (other_host, other_number) = (
        (port.get("hostIP", ""), port.get("hostPort", 0)) for port in (one, other)
    )
    if (host, number) == (other_host, other_number):
        return "duplicate"
    if not number or not other_number:
        return "overlapping"
    return "dangerously ambiguous" if number == other_number and bool(host) != bool(other_host) else ""


def _names(found: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    seen: dict[str, str] = {}
    for port, path in found:
        name = port.get("name", "")
        if name in seen:
            first = seen[name]
            yield f'{path}: duplicate port name "{name}" with {first}, services and probes that select ports by name will use {first}'
        elif name:
            seen[name] = path
