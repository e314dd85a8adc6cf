"""
Lab: a cluster of sandboxes on simulated LANs on this machine, for tests and for trying things.

One sandbox is the switch (a bridge for each LAN and nothing else), one the master, the others nodes
and clients; each is a machine of its own, nodes with a podman of their own. Several LANs are joined
by a router. No machine has a route to the outside unless the lab is online.
Killing a machine's first process is a power cut.
"""

from edgekube.lab.lab import Lab
from edgekube.lab.topology import LabError, LabOptions, Role

__all__ = ["Lab", "LabError", "LabOptions", "Role"]
