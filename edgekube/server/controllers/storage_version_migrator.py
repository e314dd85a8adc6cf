"""Rewrites all objects of a resource in its current storage version (KEP-4192).

A StorageVersionMigration names the resource. The controller sends an empty patch for each object, and the API
server stores the object again if its stored form is outdated. For a custom resource, the controller then
removes the earlier versions from `status.storedVersions`, so that they can be removed from the definition.

Every step can be repeated. A migration that is interrupted starts again from the first object.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import Conflict, Expired, NotFound, StatusError, TooManyRequests, is_rejection
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS as DEFINITIONS
from edgekube.api.kinds.storagemigration_v1 import STORAGE_VERSION_MIGRATIONS
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.types import meta_v1
from edgekube.api.types.storagemigration_v1 import StorageVersionMigration
from edgekube.client.control.informer import PAGE_SIZE
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time
from edgekube.lib.time_budget import TimeBudget
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.partial_object import PartialObject

RUNNING = "Running"
SUCCEEDED = "Succeeded"
FAILED = "Failed"
DISCOVERY_SECONDS = 60.0
"""The time that a new migration waits for its resource, whose definition may have been created with it."""
DISCOVERY_POLL_SECONDS = 2.0


def plan_conditions(
    old: Sequence[meta_v1.Condition], state: str, *, message: str, now: float
) -> tuple[meta_v1.Condition, ...]:
    """Return the conditions of a migration that enters the state `RUNNING`, `SUCCEEDED` or `FAILED`."""
    statuses = {RUNNING: "False", state: "True"}
    new = (
        meta_v1.Condition(
            type=kind,
            status=status,
            reason=f"StorageVersionMigration{state}",
            message=message,
            last_transition_time=format_time(now),
        )
        for kind, status in statuses.items()
    )
    return (*(condition for condition in old if condition.type not in statuses), *new)


class StorageVersionMigrator:
    """Performs StorageVersionMigrations, one at a time."""

    def __init__(self, context: ControllerContext) -> None:
        self.migrations = context.informers.of(STORAGE_VERSION_MIGRATIONS)
        self._writer = ObjectWriter(context.client, self.migrations)
        self._client = context.client
        self._scheme = context.options.scheme
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("storage-version-migrator")

    async def reconcile(self, key: Key) -> float | None:
        """Perform one migration, unless it has already succeeded or failed."""
        migration = self.migrations.get(key)
        if migration is None or any(
            has_condition(migration.status.conditions, outcome) for outcome in (SUCCEEDED, FAILED)
        ):
            return None
        target = migration.spec.resource
        name = f"{target.resource}.{target.group}".rstrip(".")
        resource = next((each for each in self._scheme if each.group_resource == name), None)
        if resource is None:
            if self._clock() < self._times.parse(migration.metadata.creation_timestamp) + DISCOVERY_SECONDS:
                return DISCOVERY_POLL_SECONDS
            remedy = "Create a migration whose spec.resource appears in `kubectl api-resources`"
            await self._enter(migration, FAILED, f"The server does not serve {name}. {remedy}")
            return None
        try:
            await self._migrate(migration, resource)
        except StatusError as error:
            if is_rejection(error) and not isinstance(error, (Conflict, Expired, TooManyRequests)):
                await self._enter(migration, FAILED, f"{error}. Fix the cause and create a new migration")
                return None
            if not isinstance(error, Conflict):
                self._events.warning(migration, "MigrationDelayed", f"The migration will be retried: {error}")
            raise
        await self._enter(migration, SUCCEEDED, f"All {name} are stored in the current version")
        return None

    async def _migrate(self, migration: StorageVersionMigration, resource: AnyResource) -> None:
        definition_key = Key("", resource.group_resource)
        generation = await self._served_generation(definition_key) if resource.custom else None
        partial: Resource[PartialObject] = replace(resource, type=PartialObject)
        keys, version = await self._list_keys(partial)
        if not has_condition(migration.status.conditions, RUNNING):
            await self._enter(migration, RUNNING, f"Rewriting {len(keys)} objects", version=version)
        budget = TimeBudget()
        for key in keys:
            await budget.checkpoint()
            if self._current(migration) is None:
                return
            with suppress(NotFound):
                await self._client.patch(partial, key, {})
        if generation is not None:
            await self._forget_old_versions(definition_key, generation)

    async def _list_keys(self, resource: Resource[PartialObject]) -> tuple[list[Key], str]:
        """Return the keys of all objects, and the resource version of the list.

        The list is completed before the first write, because many writes would expire its continue token.
        """
        keys: list[Key] = []
        token = ""
        while True:
            page = await self._client.list(resource, limit=PAGE_SIZE, continue_=token)
            if page.quarantined:
                raise quarantined_error(resource, min(page.quarantined))
            keys += map(key_of, page.items)
            if not (token := page.continue_):
                return keys, page.resource_version

    async def _served_generation(self, key: Key) -> int:
        """Return the generation of a definition. Raise Conflict if the server still uses an earlier one."""
        definition = await self._client.get(DEFINITIONS, key)
        generation: int = definition["metadata"]["generation"]
        if definition["status"].get("observedGeneration") != generation:
            raise Conflict(f"the latest definition of {key} is not served yet")
        return generation

    async def _forget_old_versions(self, key: Key, generation: int) -> None:
        """List only the storage version in a definition's status, if its generation is still the same."""
        definition = await self._client.get(DEFINITIONS, key)
        if definition["metadata"]["generation"] != generation:
            raise Conflict(f"the definition of {key} has changed during the migration")
        stored = [each["name"] for each in definition["spec"]["versions"] if each["storage"]]
        patch = {
            "metadata": {"resourceVersion": definition["metadata"]["resourceVersion"]},
            "status": {"storedVersions": stored},
        }
        await self._client.patch(DEFINITIONS, key, patch, subresource="status")

    def _current(self, migration: StorageVersionMigration) -> StorageVersionMigration | None:
        """Return the latest version of a migration, or None if it was deleted."""
        current = self.migrations.get(key_of(migration))
        return current if current and current.metadata.uid == migration.metadata.uid else None

    async def _enter(
        self, migration: StorageVersionMigration, state: str, message: str, *, version: str = ""
    ) -> None:
        if (current := self._current(migration)) is None:
            return
        old = current.status
        status = msgspec.structs.replace(
            old,
            conditions=plan_conditions(old.conditions, state, message=message, now=self._clock()),
            resource_version=old.resource_version or version,
        )
        await self._writer.update(msgspec.structs.replace(current, status=status), subresource="status")


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that performs StorageVersionMigrations."""
    reconciler = StorageVersionMigrator(context)
    controller = Controller("storage-version-migrator", reconciler)
    controller.watch(reconciler.migrations, lambda migration: [key_of(migration)])
    return controller
