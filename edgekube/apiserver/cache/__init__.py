"""The watch cache, from which the API server serves every read."""

from edgekube.apiserver.cache.entry import CacheEntry, Decode, SelectableField, entry_decoder, with_revision
from edgekube.apiserver.cache.event import EventType, WatchEvent
from edgekube.apiserver.cache.snapshot import ListPage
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
