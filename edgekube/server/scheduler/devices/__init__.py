"""Dynamic Resource Allocation for the scheduler, like kube-scheduler's DynamicResources.

`state` caches the devices and ResourceClaims. `claim_filter` uses `allocator` to check which nodes can
satisfy a pod's claims. After a node is selected, `binder` writes the allocations. Read `claim_filter` first.
"""
