"""Communicates with the Linux kernel's network stack over netlink.

Start with `rtnetlink`, which manages interfaces, addresses and routes through pyroute2. `rtnetlink_socket`
and `host_addresses` receive change notifications. `messages` packs netfilter messages directly, because
pyroute2 is too slow for thousands of rules.
"""
