"""Integrate CSI drivers, Dynamic Resource Allocation (DRA) drivers and device plugins.

Start with `manager`, which watches the kubelet's plugin directories and passes each new socket to
`registration`. The modules that use gRPC are imported only when the first plugin appears, so other nodes do
not need memory for them.
"""
