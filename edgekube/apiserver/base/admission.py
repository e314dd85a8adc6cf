"""Admission control: the chain of plug-ins that every write passes between defaulting and validation."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Protocol, TypeVar, cast

import msgspec

from edgekube.api.errors import Cause, Forbidden
from edgekube.api.resource import AnyResource, Key
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.base.admission_reinvocation import ReinvocationContext
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import Histogram

Completion = Callable[[], Awaitable[None] | None]
"""What a plug-in does when a write is over."""


class Attributes(msgspec.Struct, kw_only=True):
    """The write under admission (admission.Attributes); plug-ins change `obj` in place and may add warnings."""

    verb: str
    """create, update, delete or connect."""
    target: RequestTarget
    obj: JsonObject
    user: User
    old: JsonObject | None = None
    dry_run: bool = False
    deleted: bool = False
    """Whether an update removed the object's last finalizer: it is deleted and cannot be rejected any more."""
    reviewed: bool = False
    """Whether webhooks and policies have seen this write in another form already (Eviction, Scale)."""
    kind: tuple[str, str] | None = None
    """apiVersion and kind of `obj` when it is not the resource's own: a Scale, an Eviction, the options of a stream."""
    warnings: list[str] = msgspec.field(default_factory=list)
    audit_annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """Annotations of the request's audit event."""
    offload: Offload = msgspec.field(default_factory=Offload)
    missing: Sequence[Cause] | None = None
    """Required fields that a changed object lacks; None: a webhook changed nothing."""
    changed: bool = False
    """Whether a webhook or a policy made another object of it."""
    reinvocations: dict[str, ReinvocationContext] = msgspec.field(default_factory=dict)
    """What webhooks and policies did so far, by sort."""
    on_failure: list[Completion] = msgspec.field(default_factory=list)
    """Called when the write did not happen (refused, lost a race, dry run)."""
    on_success: list[Completion] = msgspec.field(default_factory=list)
    """Called when the write is acknowledged."""

    @property
    def name(self) -> str:
        """The object's name; "" while it has none."""
        return (self.obj.get("metadata") or {}).get("name") or self.target.name

    @property
    def operation(self) -> str:
        """CREATE, UPDATE, DELETE or CONNECT, as reviews name it."""
        return self.verb.upper()

    @property
    def subresource(self) -> str:
        """The part written, "" for the object."""
        return self.target.subresource

    def forbid(self, why: str) -> Forbidden:
        """Return the error that refuses this write."""
        row = self.target.row
        name = self.name
        return Forbidden(
            f'{row.group_resource} "{name}" is forbidden: {why}', group=row.group, kind=row.plural, name=name
        )

    async def settle(self, *, written: bool) -> None:
        """Run the plug-ins' callbacks for a write that happened, or for one that did not."""
        for callback in self.on_success if written else reversed(self.on_failure):
            if (more := callback()) is not None:
                await more


T = TypeVar("T")


class ObjectReader(Protocol):
    """Read access to stored objects, as admission plug-ins have it."""

    async def find(self, row: AnyResource, key: Key) -> JsonObject | None:
        """Return an object's current form."""
        ...

    async def list(self, row: AnyResource, namespace: str) -> Sequence[JsonObject]:
        """Return a namespace's objects of one resource; next to free when there are none."""
        ...

    def iterate(self, row: AnyResource, namespace: str, *, limit: int = 0) -> AsyncIterator[JsonObject]:
        """Yield what `list` returns, and let others be answered meanwhile: for what there may be thousands of."""
        ...

    def is_empty(self, row: AnyResource) -> bool:
        """Whether the resource has no objects, as far as is known without waiting."""
        ...

    async def find_as(self, row: AnyResource, key: Key, *, shape: type[T]) -> T | None:
        """Return those parts of an object that a Struct names."""
        ...

    async def find_shared(self, row: AnyResource, key: Key) -> Mapping[str, Any] | None:
        """Return an object, decoded and read-only; cheaper than `find`, for what every write needs."""
        ...

    async def list_shared(self, row: AnyResource, namespace: str) -> Sequence[Mapping[str, Any]]:
        """Return what `within` does, to be read only."""
        ...


class Plugin(Protocol):
    """
    One admission plug-in: it has some of `admit`, `readmit` and `validate`, each an async function of Attributes.

    `admit` may change the object or refuse the write (raise a StatusError); it runs before the kind's own
    validation. `readmit` is the same once more, after webhooks and policies have changed the object.
    `validate` only refuses; it runs when nothing changes the object any more.

    One that works by objects may have `idle`: whether there are none, so that it need not be asked.
    """

    verbs: frozenset[str]
    resources: frozenset[str]
    """Group resources (`pods`, `deployments.apps`) it wants to see; empty: all."""


Call = Callable[[Attributes], Awaitable[None]]
Idle = Callable[[], bool]


@dataclass(frozen=True, slots=True)
class PhaseSteps:
    """The plug-ins that one kind of write passes in one phase, with the histograms of their durations."""

    calls: Sequence[tuple[Plugin, Call, Idle, Histogram]]
    whole: Histogram


class AdmissionChain:
    """
    The admission plug-ins in order, looked up once per verb, resource and phase.

    Those with `everywhere = True` also see writes to parts that are not admitted otherwise (status …).
    """

    def __init__(self, plugins: Sequence[Plugin] = (), meter: AdmissionMetrics | None = None) -> None:
        self.plugins = tuple(plugins)
        self._meter = meter or AdmissionMetrics()
        self._chosen: dict[tuple[str, str, bool, str], PhaseSteps] = {}

    async def admit(self, attributes: Attributes, *, whole: bool = True) -> None:
        """Run the mutating plug-ins for this write; `whole` tells that it is not just a part of the object."""
        await self._run(attributes, "admit", whole=whole)
        if attributes.changed:
            # A webhook or a policy changed it: what was added is nobody's exception.
            await self._run(attributes, "readmit", whole=whole)

    async def review(self, attributes: Attributes) -> None:
        """Run webhooks and policies for a request to a subresource; they may change its body."""
        await self.admit(attributes, whole=False)
        await self.validate(attributes, whole=False)

    async def validate(self, attributes: Attributes, *, whole: bool = True) -> None:
        """Run the validating plug-ins for this write."""
        await self._run(attributes, "validate", whole=whole)

    async def _run(self, attributes: Attributes, phase: str, *, whole: bool) -> None:
        steps = self._steps(attributes, phase, whole=whole)
        begun = last = perf_counter()
        for plugin, call, idle, durations in steps.calls:
            if idle():
                continue
            try:
                await call(attributes)
            except Exception:
                now = perf_counter()
                verb = attributes.verb
                self._meter.controller(plugin, verb, phase, rejected=True).observe(now - last)
                self._meter.step(verb, phase, rejected=True).observe(now - begun)
                raise
            now = perf_counter()
            durations.observe(now - last)
            last = now
        steps.whole.observe(last - begun)

    def _steps(self, attributes: Attributes, phase: str, *, whole: bool) -> PhaseSteps:
        key = (attributes.verb, attributes.target.row.group_resource, whole, phase)
        chosen = self._chosen.get(key)
        if chosen is None:
            calls = [
                (
                    plugin,
                    cast("Call", getattr(plugin, phase)),
                    cast("Idle", getattr(plugin, "idle", _never)),
                    self._durations(plugin, attributes.verb, phase),
                )
                for plugin in self.plugins
                if hasattr(plugin, phase)
                and _wants(plugin, attributes.verb, key[1])
                and (whole or getattr(plugin, "everywhere", False))
            ]
            steps = PhaseSteps(calls, self._meter.step(attributes.verb, phase, rejected=False))
            chosen = self._chosen[key] = steps
        return chosen

    def _durations(self, plugin: Plugin, verb: str, phase: str) -> Histogram:
        return self._meter.controller(plugin, verb, phase, rejected=False)


def _never() -> bool:
    return False


def _wants(plugin: Plugin, verb: str, resource: str) -> bool:
    return verb in plugin.verbs and (not plugin.resources or resource in plugin.resources)
