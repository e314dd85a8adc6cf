"""Building blocks for control loops, modeled on client-go and controller-runtime.

Start with `reconcile`. An `informer` lists and watches the API and fills an `object_cache`. Each change adds
a key to a work `queue`, and a Controller calls `reconcile(key)` for it. The reconciler reads the caches and
their indexes, makes changes through a `writer`, and reports them with `events`.

The server's controllers and the agent's control loops both use this package.
"""
