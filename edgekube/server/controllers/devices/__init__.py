"""Controllers for dynamic resource allocation (DRA), which gives pods access to devices.

`slices` publishes each node's devices as a ResourceSlice. `pod_claims` creates the ResourceClaims of a pod,
the scheduler allocates devices to them, and `claims` releases the devices when the pod terminates. Read the
modules in that order.
"""
