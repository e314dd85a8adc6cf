"""Describes the datastore keys of the resources that are kept in memory instead of on disk.

A control plane with several servers needs this description for its shared datastore.
"""

import msgspec

from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.resource import Durability
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.registry.strategies.leases import NODE_LEASES, renew_if_held
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.volatile import VolatileKeys
from edgekube.lib.clock import utcnow


def volatile_keys() -> VolatileKeys:
    """Describe the datastore keys of the resources that are kept only in memory.

    The result contains the key prefixes of these resources, and specifies which keys a newly elected leader
    server takes over. It also contains a function with which the new leader renews the Leases that have a
    holder. A standalone server renews them in the same way when it starts.
    """
    prefixes = tuple(
        prefix_of(resource) for resource in Scheme() if resource.durability is Durability.VOLATILE
    )
    leases = prefix_of(LEASES)
    inherited = (*(prefix for prefix in prefixes if prefix != leases), f"{leases}{NODE_LEASES}/")
    return VolatileKeys(prefixes=prefixes, inherited=inherited, refresh=_renewed)


def _renewed(record: Record) -> bytes:
    lease = msgspec.json.decode(record.value)
    return encode(lease) if renew_if_held(lease, utcnow()) else record.value
