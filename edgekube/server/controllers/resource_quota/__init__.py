"""The ResourceQuota controller, which keeps each quota's `status.used` accurate.

Admission increases the usage when an object is created. The `controller` module recalculates it from the
caches when objects change or are deleted.
"""
