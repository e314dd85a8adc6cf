"""Programs nftables rules for Services, NetworkPolicies and the pod network through netlink.

The package does not run the `nft` command. `expressions` encodes the parts of a rule, `transaction` collects
changes into one atomic batch, and `table` commits the batch from a worker thread.

Read `transaction` first. Then read `service_layout` and `service_rules` for Services, or `policy_layout` and
`policy_rules` for NetworkPolicies. `foreign` reads the rules of other programs, and `conntrack` deletes stale
flows.
"""
