"""Defines the types and the message helpers that all Pod Security checks share."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from edgekube.lib.json_types import JsonMapping

FIELDS = ("initContainers", "containers", "ephemeralContainers")


@dataclass(frozen=True, slots=True)
class Violation:
    """A failed Pod Security check, with a short reason and details about the offending fields."""

    reason: str
    detail: str

    def __str__(self) -> str:
        return f"{self.reason} ({self.detail})" if self.detail else self.reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """A pod or pod template to check, and the version of the Pod Security Standards to apply."""

    metadata: JsonMapping
    spec: JsonMapping
    minor: int
    """The minor version of the Pod Security Standards, such as 31 for v1.31."""

    @property
    def security(self) -> JsonMapping:
        """The pod-level securityContext, which is empty if it is not set."""
        return self.spec.get("securityContext") or {}

    @property
    def windows(self) -> bool:
        """Whether the pod declares Windows as its operating system."""
        return (self.spec.get("os") or {}).get("name") == "windows"

    def containers(self) -> Iterator[tuple[JsonMapping, JsonMapping]]:
        """Yield every container with its securityContext."""
        for field in FIELDS:
            for container in self.spec.get(field) or ():
                yield container, container.get("securityContext") or {}

    def named(self, test: Callable[[JsonMapping], bool]) -> list[str]:
        """Return the names of the containers whose securityContext satisfies the predicate `test`."""
        return [container["name"] for container, security in self.containers() if test(security)]


Check = Callable[[Pod], Violation | None]


def quoted(names: Iterable[str]) -> str:
    """Format names as a quoted, comma-separated list, such as `"a", "b"`."""
    return ", ".join(f'"{name}"' for name in names)


def pluralize(word: str, names: Sequence[object]) -> str:
    """Return `word` if there is exactly one name, and its plural otherwise."""
    return word if len(names) == 1 else f"{word}s"


def containers(names: Sequence[str]) -> str:
    """Format container names for a message, as `container "a"` or `containers "a", "b"`."""
    return f"{pluralize('container', names)} {quoted(names)}"


def names_of_setters(pod: bool, names: Sequence[str]) -> str:  # noqa: FBT001 - clear at the call sites
    """Describe where a field is set, for example `pod and container "a"`.

    Args:
        pod: Whether the field is set at the pod level.
        names: The names of the containers that set the field.
    """
    return " and ".join((*(("pod",) if pod else ()), *((containers(names),) if names else ())))
