"""Manages the load balancers of LoadBalancer Services, like the service controller of cloud-provider.

Another controller, such as MetalLB, may serve the same Services. The managed fields of a Service show which
controller wrote its status and its finalizer. This controller leaves a Service to the other controller as
soon as that controller has written an address, and it removes only what it wrote itself.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from edgekube.api.errors import Forbidden, Invalid, NotFound, RequestEntityTooLarge
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION, CONFINED_ANNOTATION
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.managed_fields.entries import ANCIENT_CHANGES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.events import subject_of
from edgekube.client.control.index import Index
from edgekube.client.control.overwrites import (
    CONFLICT_REASON,
    FieldOwners,
    OverwriteBackoff,
    read_field_owners,
)
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch, metadata_patch
from edgekube.client.typed import Client
from edgekube.lib.problems import Problem, Subject
from edgekube.server.cloud.base import (
    AddressUnavailable,
    CloudError,
    CloudProvider,
    LoadBalancerProvider,
    LoadBalancerStatus,
)
from edgekube.server.controllers.cloud import config
from edgekube.server.controllers.cloud.announcer import (
    AddressUser,
    Announcement,
    lan_reservations,
    plan_announcement,
    sharers_of,
)
from edgekube.server.controllers.cloud.plan import (
    FINALIZER,
    cloud_node,
    has_class_of,
    load_balancer_of,
    load_balancer_status,
    reserve_ports,
    rivals_of,
    served_classes,
    server_addresses,
    target_nodes,
    wants_load_balancer,
)
from edgekube.server.controllers.context import ControllerContext

KUBERNETES = Key("default", "kubernetes")
RETRY_SECONDS = 30.0
"""The delay before retrying a Service that has no address."""
FIELD_MANAGER = "edgekube-servicelb"
_STATUS_FIELD = ("f:status", "f:loadBalancer", "f:ingress")
_FINALIZER_FIELD = ("f:metadata", "f:finalizers", f'v:"{FINALIZER}"')
_REMEDY = "If you use another load balancer, such as MetalLB, run: sudo edgekube config set disable=servicelb"


class LoadBalancerReconciler:
    """Creates, updates and deletes the load balancers of Services.

    Without a cloud provider, or if load balancers are disabled, it only removes what it wrote earlier.
    """

    def __init__(self, context: ControllerContext, cloud: CloudProvider | None) -> None:
        self.services = context.informers.of(core.SERVICES)
        self.nodes = context.informers.of(core.NODES)
        self.slices = context.informers.of(discovery.ENDPOINT_SLICES)
        self.config = config.CloudConfig(context, cloud) if cloud else None
        self._client = Client(context.client.transport, field_manager=FIELD_MANAGER)
        self._writer = ObjectWriter(self._client, self.services)
        self._slices_of = Index(self.slices, service_keys)
        self._events = context.events.recorder("service-controller")
        self._external_cloud = context.options.external_cloud
        self._classes = served_classes(cloud.name if cloud else "", external_cloud=self._external_cloud)
        self._balancers = cloud.load_balancers if cloud else None
        self._is_enabled = context.options.load_balancers and self._balancers is not None
        self._server_ports = context.options.server_ports
        self._reservations = context.options.reservations
        self._overwrites = OverwriteBackoff(context.tick)
        self._owners: dict[Key, FieldOwners] = {}
        self._problems = context.options.problems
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

    def rival_keys(self, service: core_v1.Service) -> Iterable[Key]:
        """Return the keys of other namespaces' Services that publish the same address and port."""
        return map(key_of, rivals_of(service, load_balancer_of(service).current_ips, self.services))

    def sharer_keys(self, service: core_v1.Service) -> Iterable[Key]:
        """Return the keys of the Services that must be announced by the same node as a Service."""
        is_announced = ANNOUNCED_BY_ANNOTATION in service.metadata.annotations
        addresses = load_balancer_of(service).current_ips if is_announced else ()
        return map(key_of, sharers_of(service, addresses, services=self.services))

    def all_keys(self, _: object) -> Iterable[Key]:
        """Return the keys of all Services that have or need a load balancer.

        They are all reconciled when a node or the cloud configuration changes.
        """
        return [key for service in self.services for key in self.keys(service)]

    async def reconcile(self, key: Key) -> float | None:
        """Create, update or delete the load balancer of one Service."""
        if self.config:
            self.config.apply()
        self._adopt()
        service = self.services.get(key)
        if service is None or not wants_load_balancer(service, self._classes):
            self._problems.pop(Subject(kind="Service", namespace=key.namespace, name=key.name), None)
        if key in self._managed_uids and (service is None or service.metadata.uid != self._managed_uids[key]):
            await self._delete_balancer(key, self._managed_uids[key])
        if service is None or not any(self.keys(service)):
            self._owners.pop(key, None)
            return None
        owners = await self._field_owners(service)
        if owners is None:
            return None
        if not (self._is_enabled and wants_load_balancer(service, self._classes)):
            await self._release(service, owners)
            return None
        if others := _other_managers(owners, _STATUS_FIELD):
            self._problems.pop(subject_of(service), None)
            if key in self._managed_uids:
                self._events.warning(
                    service,
                    CONFLICT_REASON,
                    f"{', '.join(sorted(others))} wrote status.loadBalancer, so the built-in load balancer "
                    f"no longer serves this Service. {_REMEDY}. Otherwise, clear status.loadBalancer",
                )
            await self._release(service, owners)
            return None
        assert self._balancers is not None
        try:
            return await self._ensure(service, self._balancers)
        except (Forbidden, Invalid, RequestEntityTooLarge) as error:
            # A user can cause this, for example by filling the annotations. Nodes would keep forwarding the
            # addresses in the outdated status, which another Service may get. A removal always fits.
            self._report_failure(service, error)
            await self._set_status(self.services.get(key) or service, core_v1.LoadBalancerStatus())
            return RETRY_SECONDS

    async def _field_owners(self, service: core_v1.Service) -> FieldOwners | None:
        """Return a Service's managed fields, or None if the watch has yet to deliver a newer version."""
        key = key_of(service)
        version = service.metadata.resource_version
        if key not in self._owners or self._owners[key].resource_version != version:
            try:
                self._owners[key] = await read_field_owners(self._client, core.SERVICES, key)
            except NotFound:
                return None
        return self._owners[key] if self._owners[key].resource_version == version else None

    async def _ensure(self, service: core_v1.Service, balancers: LoadBalancerProvider) -> float | None:
        """Create or update a Service's load balancer, and return the delay until the next attempt."""
        key = key_of(service)
        if not (service.status.load_balancer and service.status.load_balancer.ingress):
            self.services.require_complete()  # A quarantined Service may have any address.
        self._managed_uids[key] = service.metadata.uid
        if FINALIZER not in service.metadata.finalizers:
            service = await self._add_finalizer(service)
        servers = server_addresses(self._slices_of.of(KUBERNETES))
        machines = servers.union(*(cloud_node(node).addresses for node in self.nodes))
        nodes = target_nodes(service, self.nodes, self._slices_of.of(key))
        nodes = reserve_ports(nodes, servers, self._server_ports)
        reservations = (*self._reservations, *lan_reservations(self.nodes))
        try:
            desired = replace(load_balancer_of(service), machine_ips=machines, reservations=reservations)
            assigned = await balancers.ensure(desired, nodes)
        except CloudError as error:
            self._report_failure(service, error)
            # Keep the status after other errors. A load balancer still works while the cloud API is down.
            if isinstance(error, AddressUnavailable):
                await self._set_status(await self._set_announcer(service, ""), core_v1.LoadBalancerStatus())
            return RETRY_SECONDS
        announcement = self._plan_announcement(service, assigned) if assigned.pool else Announcement()
        self._set_problem(service, announcement.problem or _ignored_problem(assigned.ignored))
        await self._withdraw_rivals(service, assigned.addresses)
        status = load_balancer_status(assigned)
        if _status_of(service) != status and (delay := self._overwrites.delay(key, status)):
            self._events.warning(
                service,
                CONFLICT_REASON,
                "Another controller keeps clearing status.loadBalancer, so the built-in load balancer "
                f"writes it less and less often. {_REMEDY}",
            )
            return delay
        await self._set_status(await self._set_announcer(service, announcement.node), status)
        return None

    def _plan_announcement(self, service: core_v1.Service, assigned: LoadBalancerStatus) -> Announcement:
        def user(each: core_v1.Service) -> AddressUser:
            targets = target_nodes(each, self.nodes, self._slices_of.of(key_of(each)))
            return AddressUser(each, frozenset(node.name for node in targets))

        sharers = sharers_of(service, assigned.addresses, services=self.services)
        return plan_announcement(user(service), assigned, sharers=list(map(user, sharers)), nodes=self.nodes)

    def _set_problem(self, service: core_v1.Service, problem: Problem | None) -> None:
        if problem:
            self._problems[subject_of(service)] = problem.about(subject_of(service))
        else:
            self._problems.pop(subject_of(service), None)

    async def _withdraw_rivals(self, service: core_v1.Service, addresses: Sequence[str]) -> None:
        """Clear the status of the confined Services that publish a port that is assigned to `service`.

        Nodes forward a new port of a load balancer at once. Its user can stall its reconciliation with
        continuous writes, so this patch does not depend on the resource version.
        """
        for rival in rivals_of(service, addresses, self.services):
            if CONFINED_ANNOTATION in rival.metadata.annotations:
                patch = {**metadata_patch(rival.metadata.uid), "status": {"loadBalancer": {"ingress": None}}}
                with suppress(NotFound):
                    await self._writer.patch(key_of(rival), patch, subresource="status")
                self._overwrites.forget(key_of(rival))

    def _report_failure(self, service: core_v1.Service, error: Exception) -> None:
        self._events.warning(
            service,
            "SyncLoadBalancerFailed",
            f"Error syncing load balancer: failed to ensure load balancer: {error}",
        )
        self._problems[subject_of(service)] = Problem(
            subject=subject_of(service),
            reason="LoadBalancerPending",
            message=str(error),
            caused_by=(config.SUBJECT,),
        )

    def _adopt(self) -> None:
        """Pass the existing load balancers to the cloud provider, so that it can restore its state.

        This happens only once after startup. The oldest load balancer is passed first.
        """
        if self._balancers is not None and not self._adopted:
            known = [service for service in self.services if wants_load_balancer(service, self._classes)]
            known.sort(key=lambda service: (service.metadata.creation_timestamp, service.metadata.uid))
            self._balancers.adopt(map(load_balancer_of, known))
            if self._is_enabled:
                self._managed_uids |= {key_of(service): service.metadata.uid for service in known}
            self._adopted = True

    async def _add_finalizer(self, service: core_v1.Service) -> core_v1.Service:
        """Add the finalizer that keeps a deleted Service until its load balancer is released (KEP-980)."""
        self._events.normal(service, "EnsuringLoadBalancer", "Ensuring load balancer")
        patch = guarded_patch(service, finalizers=[*service.metadata.finalizers, FINALIZER])
        return await self._writer.patch(key_of(service), patch)

    async def _set_announcer(self, service: core_v1.Service, announcer: str) -> core_v1.Service:
        if service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION, "") == announcer:
            return service
        patch = guarded_patch(service, annotations={ANNOUNCED_BY_ANNOTATION: announcer or None})
        return await self._writer.patch(key_of(service), patch)

    async def _set_status(
        self, service: core_v1.Service, desired: core_v1.LoadBalancerStatus
    ) -> core_v1.Service:
        if _status_of(service) == desired:
            return service
        ingress = msgspec.to_builtins(desired.ingress)
        patch = {**guarded_patch(service), "status": {"loadBalancer": {"ingress": ingress or None}}}
        service = await self._writer.patch(key_of(service), patch, subresource="status")
        self._overwrites.record(key_of(service), desired)
        if desired.ingress:
            self._events.normal(service, "EnsuredLoadBalancer", "Ensured load balancer")
        return service

    async def _release(self, service: core_v1.Service, owners: FieldOwners) -> None:
        """Delete a Service's load balancer, then remove what this controller wrote to the Service."""
        meta = service.metadata
        key = key_of(service)
        # Other controllers use a finalizer with the same name. But a Service that was restored from a backup
        # has this controller's finalizer under another manager, and it must not stay forever.
        is_responsible = self._is_enabled and has_class_of(service, self._classes)
        has_finalizer = FINALIZER in meta.finalizers and (
            not _other_managers(owners, _FINALIZER_FIELD)
            or (is_responsible and bool(meta.deletion_timestamp))
        )
        if self._external_cloud and not has_class_of(service, self._classes):
            # A finalizer with an unknown manager may be the vendor's. Removing it would leak a load balancer.
            has_finalizer = FIELD_MANAGER in owners.of(_FINALIZER_FIELD)
        if not (has_finalizer or key in self._managed_uids or FIELD_MANAGER in owners.of(_STATUS_FIELD)):
            return
        self._events.normal(service, "DeletingLoadBalancer", "Deleting load balancer")
        try:
            await self._delete_balancer(key, meta.uid)
        except CloudError as error:
            self._events.warning(service, "SyncLoadBalancerFailed", f"Error syncing load balancer: {error}")
            raise
        try:
            # Otherwise, a node would announce the address that another controller has assigned.
            service = await self._set_announcer(service, "")
            if not _other_managers(owners, _STATUS_FIELD):
                service = await self._set_status(service, core_v1.LoadBalancerStatus())
            if has_finalizer:
                remaining = [name for name in meta.finalizers if name != FINALIZER]
                await self._writer.patch(key, guarded_patch(service, finalizers=remaining or None))
        except NotFound:
            return
        finally:
            self._overwrites.forget(key)
        self._events.normal(service, "DeletedLoadBalancer", "Deleted load balancer")

    async def _delete_balancer(self, key: Key, uid: str) -> None:
        if self._balancers is not None:
            await self._balancers.delete(uid)
        self._managed_uids.pop(key, None)
        self._overwrites.forget(key)


def _ignored_problem(names: Sequence[str]) -> Problem | None:
    message = f"These settings are not supported, or another one overrides them: {', '.join(names[:5])}."
    return Problem(reason="LoadBalancerSettingIgnored", message=message) if names else None


def _status_of(service: core_v1.Service) -> core_v1.LoadBalancerStatus:
    return service.status.load_balancer or core_v1.LoadBalancerStatus()


def _other_managers(owners: FieldOwners, path: Sequence[str]) -> frozenset[str]:
    """Return the managers of a field, or nothing if this controller is one of them."""
    # Any user can make the API server merge this controller's entry into that of the oldest changes.
    managers = owners.of(path) - {ANCIENT_CHANGES}
    return frozenset() if FIELD_MANAGER in managers else managers


def build(context: ControllerContext) -> Controller[Key]:
    """Create the load balancer controller."""
    reconciler = LoadBalancerReconciler(context, context.options.cloud)
    controller = Controller("service", reconciler)
    controller.watch(reconciler.services, reconciler.keys)
    controller.watch(reconciler.services, reconciler.rival_keys)
    controller.watch(reconciler.services, reconciler.sharer_keys)
    controller.watch(reconciler.slices, service_keys)
    controller.watch(reconciler.nodes, reconciler.all_keys, size=lambda _key: len(reconciler.nodes))
    if reconciler.config:
        # The extra key makes the controller parse the configuration even if there is no load balancer.
        controller.watch(reconciler.config.maps, lambda changed: [KUBERNETES, *reconciler.all_keys(changed)])
    return controller


class IdleReconciler:
    """A placeholder reconciler for features that the cloud provider does not support."""

    async def reconcile(self, key: Key) -> float | None:
        """Do nothing. This placeholder is used when the cloud provider lacks a controller's feature."""
        del key
        return None
