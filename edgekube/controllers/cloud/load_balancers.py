"""Manages the load balancers of LoadBalancer Services, like the service controller of cloud-provider."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.cloud.base import (
    AddressUnavailable,
    CloudError,
    CloudNode,
    CloudProvider,
    LoadBalancerProvider,
    LoadBalancerStatus,
)
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter, metadata_patch
from edgekube.controllers.cloud.config import CloudConfig
from edgekube.controllers.cloud.plan import (
    FINALIZER,
    choose_announcer,
    cloud_node,
    load_balancer_of,
    load_balancer_status,
    reserve_ports,
    server_addresses,
    target_nodes,
    wants_load_balancer,
)
from edgekube.controllers.context import ControllerContext

KUBERNETES = Key("default", "kubernetes")
RETRY_SECONDS = 30.0
"""The delay before retrying a Service that has no address, or no node to announce its address."""


class LoadBalancerReconciler:
    """Creates, updates and deletes the load balancers of Services."""

    def __init__(
        self, context: ControllerContext, cloud: CloudProvider, balancers: LoadBalancerProvider
    ) -> None:
        self.services = context.informers.of(core.SERVICES)
        self.nodes = context.informers.of(core.NODES)
        self.slices = context.informers.of(discovery.ENDPOINT_SLICES)
        self.config = CloudConfig(context, cloud)
        self._writer = ObjectWriter(context.client, self.services)
        self._slices_of = Index(self.slices, service_keys)
        self._events = context.events.recorder("service-controller")
        self._cloud = cloud
        self._balancers = balancers
        self._server_ports = context.options.server_ports
        self._adopted = False
        self._managed_uids: dict[Key, str] = {}
        """The UID of each Service that may have a load balancer.

        The finalizer alone is not a reliable record, because users can remove it.
        """

    def keys(self, service: core_v1.Service) -> Iterable[Key]:
        """Yield a Service's key if the Service has a load balancer or needs a load balancer."""
        if (
            service.spec.type == "LoadBalancer"
            or FINALIZER in service.metadata.finalizers
            or key_of(service) in self._managed_uids
        ):
            yield key_of(service)

    def all_keys(self, _: object) -> Iterable[Key]:
        """Return the keys of all Services that have or need a load balancer.

        They are all reconciled when a node or the cloud configuration changes.
        """
        return [key for service in self.services for key in self.keys(service)]

    async def reconcile(self, key: Key) -> float | None:
        """Create, update or delete the load balancer of one Service."""
        self.config.apply()
        self._adopt()
        service = self.services.get(key)
        if key in self._managed_uids and (service is None or service.metadata.uid != self._managed_uids[key]):
            await self._balancers.delete(self._managed_uids[key])
            del self._managed_uids[key]
        if service is None:
            return None
        if not wants_load_balancer(service, self._cloud.name):
            await self._release(service)
            return None
        if not (service.status.load_balancer and service.status.load_balancer.ingress):
            self.services.require_complete()  # A quarantined Service may have any address.
        self._managed_uids[key] = service.metadata.uid
        if FINALIZER not in service.metadata.finalizers:
            service = await self._add_finalizer(service)
        servers = server_addresses(self._slices_of.of(KUBERNETES))
        machines = servers.union(*(cloud_node(node).addresses for node in self.nodes))
        nodes = target_nodes(service, self.nodes, self._slices_of.of(key))
        nodes = reserve_ports(nodes, servers, self._server_ports)
        try:
            desired = replace(load_balancer_of(service), machine_ips=machines)
            assigned = await self._balancers.ensure(desired, nodes)
        except CloudError as error:
            self._events.warning(
                service,
                "SyncLoadBalancerFailed",
                f"Error syncing load balancer: failed to ensure load balancer: {error}",
            )
            # Keep the status after other errors. A load balancer still works while the cloud API is down.
            if isinstance(error, AddressUnavailable):
                await self._update_status(service, LoadBalancerStatus(()), nodes)
            return RETRY_SECONDS
        announcer = await self._update_status(service, assigned, nodes)
        return RETRY_SECONDS if assigned.announced and not announcer else None

    def _adopt(self) -> None:
        """Pass the existing load balancers to the cloud provider, so that it can restore its state.

        This happens only once after startup. The oldest load balancer is passed first.
        """
        if not self._adopted:
            known = [service for service in self.services if wants_load_balancer(service, self._cloud.name)]
            known.sort(key=lambda service: (service.metadata.creation_timestamp, service.metadata.uid))
            self._balancers.adopt(map(load_balancer_of, known))
            self._adopted = True

    async def _add_finalizer(self, service: core_v1.Service) -> core_v1.Service:
        """Add the finalizer that keeps a deleted Service until its load balancer is released (KEP-980)."""
        self._events.normal(service, "EnsuringLoadBalancer", "Ensuring load balancer")
        meta = service.metadata
        patch = metadata_patch(
            meta.uid, finalizers=[*meta.finalizers, FINALIZER], resourceVersion=meta.resource_version
        )
        return await self._writer.patch(key_of(service), patch)

    async def _update_status(
        self, service: core_v1.Service, assigned: LoadBalancerStatus, nodes: Sequence[CloudNode]
    ) -> str:
        """Write a Service's load balancer addresses, and which node announces them on the LAN.

        Returns:
            The name of that node, or "" if no node announces the addresses.
        """
        meta = service.metadata
        announcer = choose_announcer(service, assigned.addresses, nodes) if assigned.announced else ""
        if meta.annotations.get(ANNOUNCED_BY_ANNOTATION, "") != announcer:
            patch = metadata_patch(meta.uid, annotations={ANNOUNCED_BY_ANNOTATION: announcer or None})
            service = await self._writer.patch(key_of(service), patch)
        desired = load_balancer_status(assigned)
        if (service.status.load_balancer or core_v1.LoadBalancerStatus()) != desired:
            ingress = msgspec.to_builtins(desired.ingress)
            patch = {**metadata_patch(meta.uid), "status": {"loadBalancer": {"ingress": ingress or None}}}
            await self._writer.patch(key_of(service), patch, subresource="status")
            if desired.ingress:
                self._events.normal(service, "EnsuredLoadBalancer", "Ensured load balancer")
        return announcer

    async def _release(self, service: core_v1.Service) -> None:
        """Delete a Service's load balancer, then clear its status and remove its finalizer."""
        meta = service.metadata
        if FINALIZER not in meta.finalizers and key_of(service) not in self._managed_uids:
            return
        self._events.normal(service, "DeletingLoadBalancer", "Deleting load balancer")
        try:
            await self._balancers.delete(meta.uid)
        except CloudError as error:
            self._events.warning(service, "SyncLoadBalancerFailed", f"Error syncing load balancer: {error}")
            raise
        try:
            await self._update_status(service, LoadBalancerStatus(()), ())
            remaining = [name for name in meta.finalizers if name != FINALIZER]
            await self._writer.patch(key_of(service), metadata_patch(meta.uid, finalizers=remaining or None))
        except NotFound:
            return
        self._managed_uids.pop(key_of(service), None)
        self._events.normal(service, "DeletedLoadBalancer", "Deleted load balancer")


def build(context: ControllerContext) -> Controller[Key]:
    """Create the load balancer controller. It does nothing if the provider has no load balancers."""
    cloud = context.options.cloud
    if cloud is None or cloud.load_balancers is None:
        return Controller("service", IdleReconciler())
    reconciler = LoadBalancerReconciler(context, cloud, cloud.load_balancers)
    controller = Controller("service", reconciler)
    controller.watch(reconciler.services, reconciler.keys)
    controller.watch(reconciler.slices, service_keys)
    controller.watch(reconciler.nodes, reconciler.all_keys, size=lambda _key: len(reconciler.nodes))
    controller.watch(reconciler.config.maps, reconciler.all_keys)
    return controller


class IdleReconciler:
    """A placeholder reconciler for features that the cloud provider does not support."""

    async def reconcile(self, key: Key) -> float | None:
        """Do nothing. This placeholder is used when the cloud provider lacks a controller's feature."""
        del key
        return None
