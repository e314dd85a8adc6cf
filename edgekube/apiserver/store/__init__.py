"""Stores the cluster's objects as keys and values with revisions, as etcd does for Kubernetes.

Only the API server uses the store. It reads and writes encoded objects, and each write reaches watchers as an
event. Read `base` first for the interface and its guarantees. `open` selects a backend by URL.

- `sqlite` is the default backend for a single server, and `memory` is for tests.
- `etcd` is the backend for several servers. `replicated`, `volatile` and `peers` add keys that those servers
  share in memory only.
- `encryption` wraps any backend and encrypts values such as Secrets at rest.
- `watch_history`, `preconditions` and `checksums` hold logic that the backends share.
"""
