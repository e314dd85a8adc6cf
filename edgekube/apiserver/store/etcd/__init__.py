"""The store backend for etcd 3.4 or later, which several servers can share.

Read `store` first. It turns store operations into the gRPC `messages` that `client` sends to etcd. `election`
chooses the leading server, `members` manages etcd's membership, and `maintenance` compacts and defragments
the database. `log_padding` limits the memory that etcd uses for recent writes. `paged_read` lets a long
read survive a compaction.
"""

from edgekube.apiserver.store.etcd.store import EtcdStore, open_store

__all__ = ["EtcdStore", "open_store"]
