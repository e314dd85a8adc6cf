"""Announces IP addresses on the LAN with ARP (IPv4) and NDP (IPv6).

Start with `announce`, which announces load balancer addresses. `address_claims` decides which packets to send
and when, `arp` and `ndp` encode them, and `packet_socket` sends them. `virtual_ip` uses the same modules for
an IP address that moves to the machine that wins a leader election.
"""
