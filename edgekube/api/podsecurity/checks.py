"""Common parts of Pod Security checks: the pod under check, violations and their wording."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from edgekube.lib.json_types import JsonMapping

FIELDS = ("initContainers", "containers", "ephemeralContainers")


@dataclass(frozen=True, slots=True)
class Violation:
    """A violation: reason and detail."""

    reason: str
    detail: str

    def __str__(self) -> str:
        return f"{self.reason} ({self.detail})" if self.detail else self.reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """The pod under check: metadata, spec and the standard's minor version."""

    metadata: JsonMapping
    spec: JsonMapping
    minor: int
    """The version of the standards: 31 is v1.31."""

    @property
    def security(self) -> JsonMapping:
        """The pod's own securityContext."""
        return self.spec.get("securityContext") or {}

    @property
    def windows(self) -> bool:
        """Whether it can only run on Windows."""
        return (self.spec.get("os") or {}).get("name") == "windows"

    def containers(self) -> Iterator[tuple[JsonMapping, JsonMapping]]:
        """Yield every container with its securityContext."""
        for field in FIELDS:
            for container in self.spec.get(field) or ():
                yield container, container.get("securityContext") or {}

    def named(self, test: Callable[[JsonMapping], bool]) -> list[str]:
        """Return the names of containers whose securityContext passes a test."""
        return [container["name"] for container, security in self.containers() if test(security)]


Check = Callable[[Pod], Violation | None]


def quoted(names: Iterable[str]) -> str:
    """Return `"a", "b"`."""
    return ", ".join(f'"{name}"' for name in names)


def pluralize(word: str, names: Sequence[object]) -> str:
    """Return a word in singular or plural."""
    return word if len(names) == 1 else f"{word}s"


def containers(names: Sequence[str]) -> str:
    """Return `container "a"` or `containers "a", "b"`."""
    return f"{pluralize('container', names)} {quoted(names)}"


def names_of_setters(pod: bool, names: Sequence[str]) -> str:  # noqa: FBT001 - reads as a sentence
    """Return who set something: the pod, containers, or both."""
    return " and ".join((*(("pod",) if pod else ()), *((containers(names),) if names else ())))
