"""The store on etcd (3.4 or later), which several servers share."""

from edgekube.store.etcd.store import EtcdStore, open_store

__all__ = ["EtcdStore", "open_store"]
