"""Allocates cluster IPs and node ports to Services (KEP-1880, KEP-3070, KEP-3668).

Read `allocator` first, which allocates numbers from a range. The `cluster_ips` module applies it to the CIDRs
that `service_cidrs` keeps up to date, `ip_addresses` records the results as IPAddress objects, and
`ip_families` sets dual-stack defaults. The plugins in `admission.service_addresses` call these modules when a
Service is written.
"""
