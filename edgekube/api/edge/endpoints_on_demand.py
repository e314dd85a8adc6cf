"""Types for Services whose endpoints the server sends to a node only on demand.

This applies to Services that are large or change often. Every node receives a small sample of such a
Service's endpoints once, and always receives the endpoints that run on the node itself. A node receives the
remaining endpoints only while it uses the Service. They arrive grouped into one EndpointSlice for each node
that hosts endpoints.
"""

import msgspec

from edgekube.api.types import discovery_v1, meta_v1

SAMPLES_PATH = "edgekube.io/v1/endpointsamples"
SUBSCRIPTIONS_PATH = "edgekube.io/v1/endpointsubscriptions"


class EndpointSample(msgspec.Struct, frozen=True, kw_only=True):
    """A small subset of a Service's endpoints, which a node uses while it is offline.

    It exists for Services whose full endpoint list the server sends to nodes only on demand. This object has
    the same name as the Service. The endpoints in `slices` may be outdated.
    """

    metadata: meta_v1.ObjectMeta
    slices: tuple[discovery_v1.EndpointSlice, ...] = ()


class EndpointSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """The server's confirmation that it has sent a node all endpoints of a Service.

    It is used for Services whose endpoints are sent only on demand, and has the same name as the Service.
    """

    metadata: meta_v1.ObjectMeta
