"""The registry, which performs every create, update and delete of an API object.

The endpoints pass it a `WriteRequest` and a decoded object. The registry applies defaults and the strategy of
the kind, runs admission and validation, and updates the managed fields. `ObjectStorage` then writes the
object to the store. Reads come from the watch caches.

Read `registry.py` first, then `strategy.py` and `storage.py`.
"""
