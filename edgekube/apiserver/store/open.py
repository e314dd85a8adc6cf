"""Opens and restores stores by URL.

The URL scheme selects a backend from the `edgekube.store` entry point group.
"""

from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from edgekube.apiserver.store.base import Store, StoreError

OPENERS = "edgekube.store"
RESTORERS = "edgekube.store.restore"


def open_store(url: str) -> Store:
    """Open the store at a URL such as `memory://` or `sqlite:///var/lib/edgekube/state.db`.

    Raises:
        StoreError: The scheme is unknown, or the store cannot be opened.
    """
    store: Store = _load_backend(OPENERS, url)(url)
    return store


def restore(url: str, path: Path, *, keep: Path | None = None) -> None:
    """Restore a store from a backup. The store must not be in use.

    Args:
        url: The URL of the store to restore.
        path: The backup file.
        keep: The file in which to preserve an existing SQLite store.

    Raises:
        StoreError: The restore failed and changed nothing.
    """
    _load_backend(RESTORERS, url)(url, path, keep=keep)


def _load_backend(group: str, url: str) -> Any:
    scheme = url.partition(":")[0]
    found = entry_points(group=group, name=scheme)
    if not found:
        known = ", ".join(sorted(entry_points(group=group).names)) or "none"
        raise StoreError(f"{url}: unknown store type {scheme!r} (available: {known})")
    return next(iter(found)).load()
