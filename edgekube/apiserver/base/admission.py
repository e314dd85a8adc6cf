"""Admission control: the chain of plugins that runs on every write, between defaulting and validation."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol, TypeVar, cast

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
"""A callback that a plugin registers to run when a write has succeeded or failed."""


class Attributes(msgspec.Struct, kw_only=True):
    """The write request that admission plugins inspect (admission.Attributes in Kubernetes).

    Plugins change `obj` in place and may add warnings.
    """

    verb: str
    """One of "create", "update", "delete" or "connect"."""
    target: RequestTarget
    obj: JsonObject
    user: User
    old: JsonObject | None = None
    requested: AnyResource | None = None
    """The version of the resource that the client used, or None if it is the version of `target`."""
    dry_run: bool = False
    propagation: str = ""
    """The propagation policy that a delete request names, or "" if it names none."""
    deleted: bool = False
    """Whether an update removed the last finalizer.

    The object is then deleted, and plugins cannot reject that.
    """
    replaces_quarantined: bool = False
    """Whether a new object replaces a quarantined one."""
    reviewed: bool = False
    """Whether webhooks and policies have already reviewed this write as an Eviction or a Scale."""
    kind: tuple[str, str] | None = None
    """The apiVersion and kind of `obj`, if they differ from those of the resource.

    This applies to a Scale, an Eviction and the options of a stream.
    """
    warnings: list[str] = msgspec.field(default_factory=list)
    audit_annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """The annotations to add to the audit event of the request."""
    offload: Offload = msgspec.field(default_factory=Offload)
    missing: Sequence[Cause] | None = None
    """The required fields that are missing after a webhook changed the object.

    None if no webhook changed it.
    """
    changed: bool = False
    """Whether a webhook or a policy changed the object."""
    reinvocations: dict[str, ReinvocationContext] = msgspec.field(default_factory=dict)
    """The reinvocation state, with one entry for mutating webhooks and one for mutating policies."""
    on_failure: list[Completion] = msgspec.field(default_factory=list)
    """Callbacks that run if nothing was written, because of a rejection, a conflict or a dry run."""
    on_success: list[Completion] = msgspec.field(default_factory=list)
    """Callbacks that run when the write is acknowledged."""

    @property
    def name(self) -> str:
        """The name of the object that is being admitted, or "" if it has no name yet."""
        return (self.obj.get("metadata") or {}).get("name") or self.target.name

    @property
    def operation(self) -> str:
        """The operation as it appears in an AdmissionReview: CREATE, UPDATE, DELETE or CONNECT."""
        return self.verb.upper()

    @property
    def subresource(self) -> str:
        """The subresource that is written, or "" for the main resource."""
        return self.target.subresource

    def forbid(self, reason: str, *, cause: str = "") -> Forbidden:
        """Return the Forbidden error that rejects this write. `cause` becomes its `problem_reason`."""
        resource = self.target.resource
        name = self.name
        return Forbidden(
            f'{resource.group_resource} "{name}" is forbidden: {reason}',
            group=resource.group,
            kind=resource.plural,
            name=name,
            problem_reason=cause,
        )

    async def run_callbacks(self, *, written: bool) -> None:
        """Run the callbacks that admission plugins registered for the outcome of this write.

        Args:
            written: True to run the success callbacks, or False to run the failure callbacks.
        """
        for callback in self.on_success if written else reversed(self.on_failure):
            if (awaitable := callback()) is not None:
                await awaitable


T = TypeVar("T")


class ObjectReader(Protocol):
    """The interface through which admission plugins read stored objects."""

    async def find(self, resource: AnyResource, key: Key) -> JsonObject | None:
        """Return the current version of an object, or None if it does not exist."""
        ...

    async def list(self, resource: AnyResource, namespace: str) -> Sequence[JsonObject]:
        """Return the objects of one resource in a namespace. This is very cheap if there are none."""
        ...

    def iterate(self, resource: AnyResource, namespace: str, *, limit: int = 0) -> AsyncIterator[JsonObject]:
        """Yield the objects of one resource in a namespace, without blocking the event loop.

        Use this instead of `list` for resources that may have thousands of objects.

        Args:
            limit: The maximum number of objects, or 0 for no limit.
        """
        ...

    async def find_as(self, resource: AnyResource, key: Key, *, shape: type[T]) -> T | None:
        """Decode only selected fields of an object. Return None if it does not exist.

        Args:
            shape: A msgspec Struct that declares the fields to decode.
        """
        ...


class Plugin(Protocol):
    """An admission plugin.

    A plugin defines one or more of these async methods, each of which takes `Attributes`:

    - `admit` may change the object, or reject the write by raising a StatusError. It runs before the
      object is validated.
    - `readmit` may also change or reject the object. It runs only if a webhook or a policy has changed it.
    - `validate` may only reject the write. It runs after all changes to the object.
    """

    verbs: frozenset[str]
    resources: frozenset[str]
    """The resources that the plugin handles, such as `pods` or `deployments.apps`. Empty means all."""


Call = Callable[[Attributes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class PhaseSteps:
    """The admission plugins that run in one phase, such as `validate`, for one type of write.

    Each plugin is stored with its latency histogram.
    """

    calls: Sequence[tuple[Plugin, Call, Histogram]]
    phase_latency: Histogram


class AdmissionChain:
    """Runs the admission plugins in order.

    The list of plugins is cached for each verb, resource and phase. Writes to subresources such as `status`
    only go through plugins that set `handles_subresources = True`.
    """

    def __init__(self, plugins: Sequence[Plugin] = (), metrics: AdmissionMetrics | None = None) -> None:
        self.plugins = tuple(plugins)
        self._metrics = metrics or AdmissionMetrics()
        self._steps_cache: dict[tuple[str, str, bool, str], PhaseSteps] = {}

    async def admit(self, attributes: Attributes, *, run_all_plugins: bool = True) -> None:
        """Run the mutating plugins for a write.

        Args:
            run_all_plugins: If False, only plugins with `handles_subresources = True` run. It is False for
                most subresources. Some, such as `resize` and `approval`, go through all plugins.
        """
        await self._run(attributes, "admit", run_all_plugins=run_all_plugins)
        if attributes.changed:
            # A webhook or a policy changed the object. The built-in plugins also apply to what it added.
            await self._run(attributes, "readmit", run_all_plugins=run_all_plugins)

    async def review(self, attributes: Attributes) -> None:
        """Run admission webhooks and policies for a request to a subresource.

        They may change the request body.
        """
        await self.admit(attributes, run_all_plugins=False)
        await self.validate(attributes, run_all_plugins=False)

    async def validate(self, attributes: Attributes, *, run_all_plugins: bool = True) -> None:
        """Run the validating plugins for a write.

        Args:
            run_all_plugins: If False, only plugins with `handles_subresources = True` run. It is False for
                most subresources. Some, such as `resize` and `approval`, go through all plugins.
        """
        await self._run(attributes, "validate", run_all_plugins=run_all_plugins)

    async def _run(self, attributes: Attributes, phase: str, *, run_all_plugins: bool) -> None:
        steps = self._steps(attributes, phase, run_all_plugins=run_all_plugins)
        started_at = last = perf_counter()
        for plugin, call, durations in steps.calls:
            try:
                await call(attributes)
            except Exception:
                now = perf_counter()
                verb = attributes.verb
                self._metrics.controller(plugin, verb, phase, rejected=True).observe(now - last)
                self._metrics.step(verb, phase, rejected=True).observe(now - started_at)
                raise
            now = perf_counter()
            durations.observe(now - last)
            last = now
        steps.phase_latency.observe(last - started_at)

    def _steps(self, attributes: Attributes, phase: str, *, run_all_plugins: bool) -> PhaseSteps:
        key = (attributes.verb, attributes.target.resource.group_resource, run_all_plugins, phase)
        cached = self._steps_cache.get(key)
        if cached is None:
            calls = [
                (
                    plugin,
                    cast("Call", getattr(plugin, phase)),
                    self._durations(plugin, attributes.verb, phase),
                )
                for plugin in self.plugins
                if hasattr(plugin, phase)
                and _handles(plugin, attributes.verb, key[1])
                and (run_all_plugins or getattr(plugin, "handles_subresources", False))
            ]
            steps = PhaseSteps(calls, self._metrics.step(attributes.verb, phase, rejected=False))
            cached = self._steps_cache[key] = steps
        return cached

    def _durations(self, plugin: Plugin, verb: str, phase: str) -> Histogram:
        return self._metrics.controller(plugin, verb, phase, rejected=False)


def _handles(plugin: Plugin, verb: str, resource: str) -> bool:
    return verb in plugin.verbs and (not plugin.resources or resource in plugin.resources)
