"""The watch cache, from which the API server serves every get, list and watch request.

Each resource has a `WatchCache` that lists the store once and then watches it. The cache keeps each object as
JSON in a `CacheEntry`, records recent changes, and passes every change to the matching watchers.
`WatchCaches` holds all caches and makes reads wait for acknowledged writes.

Read `watch_cache.py` first, then `watcher.py` and `watch_stream.py`.
"""

from edgekube.apiserver.cache.entry import CacheEntry, Decode, SelectableField, entry_decoder, with_revision
from edgekube.apiserver.cache.event import EventType, WatchEvent
from edgekube.apiserver.cache.pagination import ListPage
from edgekube.apiserver.cache.watch_cache import WatchCache
from edgekube.apiserver.cache.watcher import Watcher

__all__ = [
    "CacheEntry",
    "Decode",
    "EventType",
    "ListPage",
    "SelectableField",
    "WatchCache",
    "WatchEvent",
    "Watcher",
    "entry_decoder",
    "with_revision",
]
