"""Runs metadata-only informers for a set of resources that changes at run time.

Custom resources appear, disappear and change their versions. An informer that outlived its resource would
retry forever, so each informer here runs only while its resource is served and needed.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from edgekube.api.resource import AnyResource
from edgekube.client.control.informer import Informer
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.partial_object import PartialObject


@dataclass(frozen=True, slots=True)
class _Running:
    informer: Informer[PartialObject]
    task: asyncio.Task[None]


class MetadataInformers:
    """Owns one informer for each needed resource that the API server serves.

    Resources are identified by names such as `deployments.apps`. Only one version of each is watched, because
    all versions contain the same objects.
    """

    def __init__(
        self,
        context: ControllerContext,
        needed: Callable[[], set[str]],
        *,
        on_start: Callable[[Informer[PartialObject]], None],
        on_change: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """Create the owner of the informers. They start when `run` is called.

        Args:
            needed: Returns the names of the resources to watch. Call `refresh` when its result changes.
            on_start: Called with each new informer before it runs, so that the caller can subscribe to it.
                When an informer stops, its subscribers receive the deletion of all its objects.
            on_change: Called with the name of a resource whose informer has synced or stopped.
        """
        self._context = context
        self._needed = needed
        self._on_start = on_start
        self._on_change = on_change
        self._running: dict[str, _Running] = {}
        self._outdated = asyncio.Event()
        self.started = asyncio.Event()
        """Set once the informers that were needed at first exist."""

    def __iter__(self) -> Iterator[Informer[PartialObject]]:
        return iter([each.informer for each in self._running.values()])

    def is_synced(self, name: str) -> bool:
        """Return whether the informer of a resource is running and has listed its objects."""
        return name in self._running and self._running[name].informer.synced.is_set()

    def refresh(self) -> None:
        """Compare the informers with the needed resources again soon."""
        self._outdated.set()

    async def run(self) -> None:
        """Start and stop informers until canceled."""
        async with LoopGroup() as group:
            for previous in self:
                self._start(previous, group)
            with self._context.options.scheme.listening(self.refresh):
                while True:
                    self._outdated.clear()
                    self._update(group)
                    self.started.set()
                    await self._outdated.wait()

    def _update(self, group: LoopGroup) -> None:
        needed = self._needed()
        resources: dict[str, AnyResource] = {}
        for resource in self._context.options.scheme:
            if resource.group_resource in needed and {"list", "watch"} <= set(resource.verbs):
                resources.setdefault(resource.group_resource, resource)
        for name, running in tuple(self._running.items()):
            if name not in resources or _identity(resources[name]) != _identity(running.informer.resource):
                del self._running[name]
                group.cancel(running.task)
                running.informer.replace(())
                self._on_change(name)
        for name, resource in resources.items():
            if name not in self._running:
                informer = Informer(
                    self._context.client,
                    replace(resource, type=PartialObject),
                    errors=self._context.informers.errors,
                )
                self._on_start(informer)
                self._start(informer, group)

    def _start(self, informer: Informer[PartialObject], group: LoopGroup) -> None:
        name = informer.resource.group_resource
        task = group.start(Component(name, partial(self._run_informer, informer)))
        self._running[name] = _Running(informer, task)

    async def _run_informer(self, informer: Informer[PartialObject]) -> None:
        async with TaskGroup() as group:
            group.create_task(informer.run())
            await informer.synced.wait()
            self._on_change(informer.resource.group_resource)


def _identity(resource: AnyResource) -> tuple[str, str, bool]:
    return resource.version, resource.kind, resource.namespaced
