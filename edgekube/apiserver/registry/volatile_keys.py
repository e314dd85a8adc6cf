"""The keys of volatile kinds, for a store that several servers share."""

import msgspec

from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.resource import Durability
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.registry.strategies.leases import NODE_LEASES, renew_if_held
from edgekube.lib.clock import utcnow
from edgekube.store.base import Record
from edgekube.store.volatile import VolatileKeys


def volatile_keys() -> VolatileKeys:
    """Return them; a new leader renews held Leases, as a single server does at its start."""
    prefixes = tuple(prefix_of(row) for row in Scheme() if row.durability is Durability.VOLATILE)
    leases = prefix_of(LEASES)
    inherited = (*(prefix for prefix in prefixes if prefix != leases), f"{leases}{NODE_LEASES}/")
    return VolatileKeys(prefixes=prefixes, inherited=inherited, refresh=_renewed)


def _renewed(record: Record) -> bytes:
    lease = msgspec.json.decode(record.value)
    return encode(lease) if renew_if_held(lease, utcnow()) else record.value
