"""Warns about duplicate container ports."""

from collections.abc import Iterator, Sequence

from edgekube.lib.json_types import JsonObject

MAX_COMPARED = 16
"""The maximum number of earlier definitions of a port that each new one is compared with.

A pod may have thousands of them.
"""


def ports(containers: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    """Yield a warning for each duplicate port number or port name.

    Args:
        containers: Pairs of a container and its field path.
    """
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
        for other, other_path in others:
            if conflict := _conflict(port, other):
                yield f"{path}: {conflict} port definition with {other_path}"
        if len(others) < MAX_COMPARED:
            others.append((port, path))


def _conflict(first_port: JsonObject, other: JsonObject) -> str:
    """Describe how two definitions of a port conflict, or return "" if they do not."""
    (host, number), (other_host, other_number) = (
        (port.get("hostIP", ""), port.get("hostPort", 0)) for port in (first_port, other)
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
            yield (
                f'{path}: duplicate port name "{name}" with {first}, services and probes that select '
                f"ports by name will use {first}"
            )
        elif name:
            seen[name] = path
