"""The labels of an EndpointSlice, and the Service that it belongs to."""

from edgekube.api.resource import Key
from edgekube.api.types import discovery_v1

SERVICE_NAME_LABEL = "kubernetes.io/service-name"
MANAGED_BY_LABEL = "endpointslice.kubernetes.io/managed-by"


def service_key(endpoint_slice: discovery_v1.EndpointSlice) -> Key | None:
    """Return the key of the Service that an EndpointSlice belongs to, or None if it names no Service."""
    name = endpoint_slice.metadata.labels.get(SERVICE_NAME_LABEL)
    return Key(endpoint_slice.metadata.namespace, name) if name else None


def service_keys(endpoint_slice: discovery_v1.EndpointSlice) -> list[Key]:
    """Return a list with the key of the Service that an EndpointSlice belongs to.

    The list is empty if the slice belongs to no Service. Indexes and watches need the key in this form.
    """
    key = service_key(endpoint_slice)
    return [key] if key else []
