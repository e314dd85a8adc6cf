"""Controllers that react to the health of nodes and assign their pod CIDRs.

`lifecycle` watches node Leases and writes the conditions and taints that `health` computes. `pod_readiness`
then marks the pods of unhealthy nodes as not Ready, and `taint_eviction` evicts them. A pod that is kept on
an offline node gets edgekube's NodeOffline condition instead. `ipam` gives each new node its pod CIDRs.
Start with `lifecycle`.
"""
