"""Keeps the annotation `edgekube.io/confined` of Services in step with their namespace's Pod Security level.

Admission sets the annotation on every write, so this controller only sends an empty patch. It also does that
once after each start, because the server's default level may have changed. An unchanged Service is not stored
again.
"""

from contextlib import suppress

from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext


class ConfinedServiceReconciler:
    """Passes a Service through admission again when its Namespace changes."""

    def __init__(self, context: ControllerContext) -> None:
        self.namespaces = context.informers.of(core.NAMESPACES)
        self.services = context.informers.of(core.SERVICES)
        self._writer = ObjectWriter(context.client, self.services)
        self._admitted: dict[Key, tuple[str, str]] = {}
        """The UID of each Service, and the version of its Namespace at the last patch."""

    async def reconcile(self, key: Key) -> float | None:
        """Patch one Service if it requests more than a cluster IP and its annotation may be outdated."""
        service = self.services.get(key)
        namespace = self.namespaces.get(Key("", key.namespace))
        if not (
            service
            and namespace
            and (service.spec.type in {"NodePort", "LoadBalancer"} or service.spec.external_ips)
        ):
            self._admitted.pop(key, None)
            return None
        state = (service.metadata.uid, namespace.metadata.resource_version)
        if self._admitted.get(key) != state:
            with suppress(NotFound):
                await self._writer.patch(key, {})
            self._admitted[key] = state
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that updates the annotation of existing Services."""
    reconciler = ConfinedServiceReconciler(context)
    services = Index(reconciler.services, lambda service: [service.metadata.namespace])
    controller = Controller("confined-services", reconciler)
    controller.watch(reconciler.services, lambda service: [key_of(service)])
    controller.watch(
        reconciler.namespaces, lambda namespace: map(key_of, services.of(namespace.metadata.name))
    )
    return controller
