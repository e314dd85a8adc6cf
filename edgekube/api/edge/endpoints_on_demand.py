"""
Endpoints on demand: what hub and node tell each other of a Service that is large, or changes often.

All nodes get a sample of its endpoints, once. Each gets the endpoints that are on it, and all others while it uses
the Service; these come as one EndpointSlice for each node.
"""

import msgspec

from edgekube.api.types import discovery_v1, meta_v1

SAMPLES_PATH = "edgekube.io/v1/endpointsamples"
SUBSCRIPTIONS_PATH = "edgekube.io/v1/endpointsubscriptions"


class EndpointSample(msgspec.Struct, frozen=True, kw_only=True):
    """Says that the Service of its name is sent on demand. `slices` may be outdated: they serve while there is no hub."""

    metadata: meta_v1.ObjectMeta
    slices: tuple[discovery_v1.EndpointSlice, ...] = ()


class EndpointSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """Says that the node has all endpoints of the Service of its name."""

    metadata: meta_v1.ObjectMeta
