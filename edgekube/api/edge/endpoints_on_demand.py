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
    """A sample of the endpoints of a Service whose full endpoint list is sent only on demand.

    This object has the same name as the Service. The endpoints in `slices` may be outdated. A node uses them
    while it cannot reach the server.
    """

    metadata: meta_v1.ObjectMeta
    slices: tuple[discovery_v1.EndpointSlice, ...] = ()


class EndpointSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """Confirms to a node that it has received all endpoints of a Service.

    This object has the same name as the Service.
    """

    metadata: meta_v1.ObjectMeta
