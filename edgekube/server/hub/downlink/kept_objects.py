"""Decides which objects a node must keep although the hub does not send them, because of a quarantine.

A quarantined object is missing from the hub's caches, but it was not deleted. A node therefore keeps its own
copy. It also keeps the objects that the quarantined object may refer to, such as the Secrets of a pod.

A node only keeps what it already has. Nothing is sent because of a quarantine, so a compromised node gains no
access to other objects.
"""

from collections.abc import Callable, Iterable
from typing import Any

from edgekube.api.edge.cron_pods import CRON_PODS_PATH
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.batch_v1 import CRON_JOBS
from edgekube.api.resource import AnyResource, Key
from edgekube.client.control.informer import Informer, Informers
from edgekube.server.hub.object_refs import CLAIMS, PODS, VOLUMES, ObjectRef, resource_path

REFERRING_PATHS = (PODS, CRON_PODS_PATH, CLAIMS, VOLUMES)
"""The resource paths of the objects that make a node receive further objects."""


class KeptObjects:
    """Finds the objects that nodes must not delete while other objects are quarantined.

    Args:
        informers: The caches of the hub.
        resources: The resources whose objects are sent to nodes.
        exists: Returns whether an object that is sent to individual nodes exists in the hub's caches.
    """

    def __init__(
        self, informers: Informers, resources: Iterable[AnyResource], *, exists: Callable[[ObjectRef], bool]
    ) -> None:
        self._exists = exists
        self._informers: dict[str, Informer[Any]] = {
            resource_path(resource): informers.of(resource) for resource in (*resources, core.NODES)
        }
        self._informers[CRON_PODS_PATH] = informers.of(CRON_JOBS)

    def on_release(self, handler: Callable[[], None]) -> None:
        """Call `handler` whenever a quarantined object has been replaced or deleted."""
        for informer in self._informers.values():
            informer.on_quarantine_end(handler)

    def contains(self, ref: ObjectRef) -> bool:
        """Return whether a node that has this object must keep it."""
        informer = self._informers.get(ref.path)
        if informer is not None and Key(ref.namespace, ref.name) in informer.quarantined:
            return True
        may_be_referenced = any(
            not ref.namespace or key.namespace in {"", ref.namespace}
            for path in REFERRING_PATHS
            for key in self._informers[path].quarantined
        )
        return may_be_referenced and ref.path not in {PODS, CRON_PODS_PATH} and self._exists(ref)

    def among(self, keys: Iterable[str]) -> tuple[str, ...]:
        """Return the `path/namespace/name` keys of the objects that a node must keep.

        Args:
            keys: The objects that the node has listed in its resync request. That list can omit broadcast
                objects, so the result includes all quarantined Nodes and Services.
        """
        if not any(informer.quarantined for informer in self._informers.values()):
            return ()
        refs = {ObjectRef(*key.rsplit("/", 2)) for key in keys if key.count("/") >= 2}
        for path in (resource_path(core.NODES), resource_path(core.SERVICES)):
            refs.update(ObjectRef(path, *key) for key in self._informers[path].quarantined)
        return tuple(sorted(str(ref) for ref in refs if self.contains(ref)))
