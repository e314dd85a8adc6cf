"""Controllers that react to the health of nodes and assign their pod CIDRs.

`lifecycle` watches node Leases and writes the conditions and taints that `health` computes. `pod_readiness`
then marks the pods of unhealthy nodes as not Ready, and `taint_eviction` evicts them or marks them as cut
off. `ipam` gives each new node its pod CIDRs. Start with `lifecycle`.
"""
