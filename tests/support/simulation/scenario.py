"""Describes one run of the simulation as plain values."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from tests.support.simulation.versions import Behavior


@dataclass(frozen=True, kw_only=True)
class Policy:
    """A RolloutPolicy. Each wave is a number of nodes or a percentage."""

    waves: tuple[int | str, ...]
    canary: str
    """The only node that the first wave selects, or "" if it selects all."""
    soak: int
    max_failures: int
    ready_timeout: int
    min_ready: int

    def wave_sizes(self, nodes):
        """Return the sizes of the waves that are not empty, for a workload on this many nodes."""
        sizes = []
        for wave in (*self.waves, "100%"):
            size = wave if isinstance(wave, int) else math.ceil(int(wave[:-1]) * nodes / 100)
            sizes.append(min(size, nodes - sum(sizes)))
        return [size for size in sizes if size]


@dataclass(frozen=True, kw_only=True)
class Storage:
    """The local-path volumes of an app, and its use of them."""

    volumes: int = 1
    copies: int = 2
    interval: int = 30
    max_copy_age: int = 0
    """The loss that the owner allows in an automatic failover, or 0 for the default."""
    is_fenced: bool = False
    """Whether the pod has `when-offline: stop`."""
    idle_seconds: int = 0
    """The length of the alternating periods with and without writes, or 0 if the app always writes."""


@dataclass(frozen=True, kw_only=True)
class AppSpec:
    """The properties of a workload that no step changes, and its first number of replicas."""

    name: str
    kind: str
    strategy: str
    """One of "rolling", "surge", "recreate", and "ordered" for a StatefulSet with OrderedReady."""
    at_once: int
    """The value of maxUnavailable, or of maxSurge for the strategy "surge"."""
    replicas: int
    traits: tuple[str, ...]
    """Keys of `generator.TRAITS`."""
    policy: Policy | None
    storage: Storage | None = None

    @property
    def claims(self):
        """The names of the claims with local-path volumes."""
        return (f"{self.name}-data", f"{self.name}-log")[: self.storage.volumes if self.storage else 0]


@dataclass(frozen=True, kw_only=True)
class Step:
    """An action or a fault. All steps have all arguments, and each kind uses those that it needs.

    A step never depends on an earlier one, so shrinking can remove any of them.
    """

    index: int
    at: float
    kind: str
    app: str
    nodes: tuple[str, ...]
    seconds: int
    behavior: Behavior

    @property
    def node(self):
        return self.nodes[0]


@dataclass(frozen=True, kw_only=True)
class HostPolicy:
    """The owner's additions to the default RolloutPolicy for host changes."""

    soak: int
    closed_seconds: tuple[int, int]
    """The start and the end of the period outside the maintenance window. Both are whole minutes."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    seed: int
    name: str = ""
    """The key in `EXAMPLES`, if the scenario was not generated."""
    nodes: tuple[str, ...]
    has_internet: bool
    detection_seconds: int
    """The time until both ends notice that a connection is broken."""
    pull_seconds: int
    startup_seconds: float
    """The time for which a container seems to work before it fails "at once"."""
    apps: tuple[AppSpec, ...]
    steps: tuple[Step, ...]
    host_policy: HostPolicy | None = None
    has_backups: bool = False
    patience_seconds: int = 30
    """The time for which the owner waits before following the remedy for a volume."""


@dataclass(frozen=True, kw_only=True)
class StepKind:
    perform: Callable
    weight: int
    is_release: bool
    """Whether the step creates a new version of an app."""
    applies_to: Callable
    """Returns whether the step makes sense for an `AppSpec`."""


class NotApplicable(Exception):
    """A step makes no sense in the current state, and is skipped."""


class StepKinds(dict[str, StepKind]):
    """The kinds of steps, by name."""

    def add(self, *, weight, is_release=False, applies_to=lambda _app: True):
        """Return a decorator that registers an async function, which receives the world and the step."""

        def register(perform):
            self[perform.__name__] = StepKind(
                perform=perform, weight=weight, is_release=is_release, applies_to=applies_to
            )
            return perform

        return register


def require(condition):
    """Skip the current step unless the condition holds."""
    if not condition:
        raise NotApplicable
