"""Lets cluster traffic pass the host's firewall, such as the rules of Docker or ufw.

A packet must be accepted by every netfilter table, so edgekube's own tables cannot override another
program's. Instead, a table sets a packet mark on cluster traffic, and one rule in each of iptables' built-in
chains accepts that mark. Start with `linux`. `agent.network.routing.firewall` decides where the rules belong.
"""
