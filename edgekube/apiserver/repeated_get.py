"""
GETs that repeat an answered one, or differ from it in the object's name only: answered without a task.

Who asks, for which resource and in which flow is known from the first. That is believed for REPEAT_SECONDS, and only
while nothing at all is written: no deleted account or removed board is missed. Each GET is authorized, takes a seat and
is counted as any other.
"""

from dataclasses import dataclass
from time import perf_counter

from msgspec.structs import replace

from edgekube.apiserver.authn.user import User
from edgekube.apiserver.authz import AccessRequest
from edgekube.apiserver.cache import WatchCache
from edgekube.apiserver.flowcontrol.dispatcher import RequestSeat
from edgekube.apiserver.handler import ApiHandler, access_of
from edgekube.apiserver.metrics import RequestSeries
from edgekube.apiserver.request import Request
from edgekube.apiserver.request_filters import RequestFilters
from edgekube.apiserver.request_info import parse_path
from edgekube.apiserver.watch_caches import WatchCaches

REPEAT_SECONDS = 0.5
"""So late a token's expiry may be noticed; kube-apiserver caches tokens for 10 s."""
MAX_OBJECT_BYTES = 64 * 1024
"""Larger answers may have to be compressed, or sent in pieces."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RepeatedGet:
    """What was found out for a GET of one object in JSON."""

    filters: RequestFilters
    caches: WatchCaches
    writes: int
    """`caches.writes` before the user was authenticated."""
    user: User
    access: AccessRequest
    cache: WatchCache
    seat: RequestSeat
    series: RequestSeries

    @classmethod
    def of(cls, handler: ApiHandler, request: Request) -> "RepeatedGet | None":
        """Return it for a request that has just succeeded, with no write since its authentication; None: it is no such GET."""
        address = parse_path(request.path)
        row = handler.row_served_as_cached(request, address) if address and address.name else None
        if row is None:
            return None
        filters, caches = handler.filters, handler.services.registry.storage.caches
        access = access_of(request, address)
        return cls(
            filters=filters, caches=caches, writes=caches.writes, user=request.user, access=access, cache=caches.of(row),
            seat=filters.dispatcher.classify(request.user, access), series=filters.metrics.series_of(access, 200),
        )  # fmt: skip

    def answer(self, name: str) -> bytes | None:
        """Return the object of that name; None if there is anything else to say, or to wait for."""
        started, filters = perf_counter(), self.filters
        entry = self.cache.get(self.access.namespace, name)
        if entry is None or len(entry.members) > MAX_OBJECT_BYTES:
            return None
        if self.caches.writes != self.writes or not self.cache.ready.is_set():
            return None
        if not filters.authorization.allows(self.user, replace(self.access, name=name)):
            return None
        if not filters.dispatcher.try_for_one_turn(self.seat):
            return None
        filters.metrics.attempts["success"] += 1
        filters.authorization.attempts["allowed"] += 1
        self.series.count(200, perf_counter() - started)
        return entry.raw
