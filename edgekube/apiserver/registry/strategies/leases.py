"""
Leases on flash: who holds one is durable, that it was renewed is not.

Leader election needs the first, or a crash of the server would let two lead at once. The second comes every few
seconds; after a restart the server renews held Leases itself, so that none ends sooner than its holder believes.
"""

import logging
from contextlib import suppress
from datetime import datetime

from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.clock import format_micro_time, parse_datetime
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import RevisionMismatch, StoreUnavailable

log = logging.getLogger(__name__)

NODE_LEASES = "kube-node-lease"
"""Namespace of the nodes' heartbeats, which are worth nothing after a restart."""


def changes_holder(new: JsonObject, old: JsonObject | None) -> bool:
    """Whether a write of a Lease does more than renew it."""
    if new["metadata"]["namespace"] == NODE_LEASES:
        return False
    return old is None or _without_renewal(new) != _without_renewal(old)


def _without_renewal(lease: JsonObject) -> JsonObject:
    spec = {name: value for name, value in (lease.get("spec") or {}).items() if name != "renewTime"}
    return {**lease, "spec": spec}


def renew_if_held(lease: JsonObject, now: datetime) -> bool:
    """Renew a Lease in place; False if nobody holds it, or it is a node's."""
    meta = lease["metadata"]
    spec = lease.get("spec") or {}
    if not spec.get("holderIdentity") or meta["namespace"] == NODE_LEASES:
        return False
    renewed = spec.get("renewTime")
    if not renewed or parse_datetime(renewed) < now:
        spec["renewTime"] = format_micro_time(now.timestamp())
    return True


async def renew_held_leases(storage: ObjectStorage, now: datetime) -> None:
    """Renew the Leases that somebody held when the server ended; call before any request is answered."""
    for stored in await storage.list_stored(LEASES, ""):
        lease = stored.tree()
        if not renew_if_held(lease, now):
            continue
        meta = lease["metadata"]
        # Written even if the clock is behind: what was read before the crash must not pass for current.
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
            log.warning("held leases are not renewed: %s", error)
            return
