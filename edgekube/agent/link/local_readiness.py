"""Applies the readiness of this node's own pods to the cached EndpointSlices.

Readiness probes therefore keep controlling Service traffic while the server is unreachable.
"""

import asyncio

from msgspec.structs import replace

from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1

CONTROLLER = "endpointslice-controller.k8s.io"


class LocalReadiness:
    """Overrides the readiness of this node's endpoints in the cached EndpointSlices.

    Only the in-memory cache changes. The copy on disk and the recorded object versions stay as the server
    sent them.
    """

    def __init__(self, cache: ClusterCache, node: str) -> None:
        self._cache = cache
        self._node = node
        self._ready: dict[str, bool] = {}
        """Whether each local pod is ready, by UID."""
        self._slices: set[Key] = set()
        """The keys of the slices that have endpoints on this node."""
        self._is_due = False
        cache.endpoint_slices.subscribe(self._slice_changed)

    def observe(self, uid: str, status: core_v1.PodStatus) -> None:
        """Record whether a pod is ready. If that changed, schedule an update of the EndpointSlices."""
        ready = has_condition(status.conditions, "Ready")
        if self._ready.get(uid) != ready:
            self._ready[uid] = ready
            self._apply_soon()

    def forget(self, uid: str) -> None:
        """Remove the recorded readiness of a deleted pod."""
        self._ready.pop(uid, None)

    def _slice_changed(
        self, old: discovery_v1.EndpointSlice | None, new: discovery_v1.EndpointSlice | None
    ) -> None:
        if old is not None:
            self._slices.discard(key_of(old))
        if (
            new is not None
            and new.metadata.labels.get(MANAGED_BY_LABEL) == CONTROLLER
            and any(each.node_name == self._node for each in new.endpoints)
        ):
            self._slices.add(key_of(new))
            self._apply_soon()

    def _apply_soon(self) -> None:
        # The update is deferred. If it ran inside a cache handler, later handlers would see the two changes
        # in the wrong order.
        if self._slices and not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._apply)

    def _apply(self) -> None:
        self._is_due = False
        slices = self._cache.endpoint_slices
        for endpoint_slice in filter(None, [slices.get(key) for key in self._slices]):
            meta = endpoint_slice.metadata
            service = self._cache.services.get(Key(meta.namespace, meta.labels.get(SERVICE_NAME_LABEL, "")))
            endpoints = tuple(map(self._corrected, endpoint_slice.endpoints))
            if (
                service
                and not service.spec.publish_not_ready_addresses
                and endpoints != endpoint_slice.endpoints
            ):
                slices.set(
                    replace(endpoint_slice, endpoints=endpoints, metadata=replace(meta, resource_version=""))
                )

    def _corrected(self, endpoint: discovery_v1.Endpoint) -> discovery_v1.Endpoint:
        ready = self._ready.get(endpoint.target_ref.uid if endpoint.target_ref else "")
        conditions = endpoint.conditions
        if ready is None or conditions is None or conditions.terminating or conditions.ready == ready:
            return endpoint
        return replace(endpoint, conditions=replace(conditions, ready=ready, serving=ready))
