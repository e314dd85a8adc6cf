"""Announces IP addresses on the LAN with ARP (IPv4) and NDP (IPv6).

Start with `announce`, which announces load balancer addresses. `address_claims` decides which packets are
due, `arp` and `ndp` encode them, and `packet_socket` sends them. `virtual_ip` uses the same modules for an
address that follows an elected leader.
"""
