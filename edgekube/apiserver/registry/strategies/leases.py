"""Stores the holder of a Lease durably, but keeps its renewals in memory.

Leader election needs a durable holder. Otherwise a server crash could result in two leaders. Renewals arrive
every few seconds, so they are not written to flash storage. After a restart, the server renews all held
Leases itself, so that no Lease expires earlier than its holder expects.
"""

import logging
from contextlib import suppress
from datetime import datetime

from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.store.base import RevisionMismatch, StoreUnavailable
from edgekube.lib.clock import format_micro_time, parse_datetime
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

NODE_LEASES = "kube-node-lease"
"""The namespace of the node heartbeat Leases, which have no value after a restart."""


def changes_holder(new: JsonObject, old: JsonObject | None) -> bool:
    """Return True if a write changes anything in a Lease besides its renewTime.

    Always return False for a node's heartbeat Lease.
    """
    if new["metadata"]["namespace"] == NODE_LEASES:
        return False
    return old is None or _without_renewal(new) != _without_renewal(old)


def _without_renewal(lease: JsonObject) -> JsonObject:
    spec = {name: value for name, value in (lease.get("spec") or {}).items() if name != "renewTime"}
    return {**lease, "spec": spec}


def renew_if_held(lease: JsonObject, now: datetime) -> bool:
    """Update a Lease's renewTime in place.

    Return False without renewing if the Lease has no holder or is a node's heartbeat Lease.
    """
    meta = lease["metadata"]
    spec = lease.get("spec") or {}
    if not spec.get("holderIdentity") or meta["namespace"] == NODE_LEASES:
        return False
    renewed = spec.get("renewTime")
    if not renewed or parse_datetime(renewed) < now:
        spec["renewTime"] = format_micro_time(now.timestamp())
    return True


async def renew_held_leases(storage: ObjectStorage, now: datetime) -> None:
    """Renew the Leases that were held when the server stopped. Call this before serving requests."""
    for stored in await storage.list_stored(LEASES, ""):
        lease = stored.tree()
        if not renew_if_held(lease, now):
            continue
        meta = lease["metadata"]
        # Write the Lease even if the clock is behind, so that a copy read before the crash is outdated.
        try:
            with suppress(RevisionMismatch):
                await storage.write(
                    LEASES,
                    Key(meta["namespace"], meta["name"]),
                    encode(lease),
                    expected=stored.revision,
                    durability=Durability.VOLATILE,
                )
        except StoreUnavailable as error:
            log.warning(
                "cannot renew the Leases that have a holder because the datastore is unavailable: %s", error
            )
            return
