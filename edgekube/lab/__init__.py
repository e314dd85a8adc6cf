"""The lab: a simulated multi-node cluster on one machine, for tests and experiments.

Each simulated machine is a group of processes in its own Linux namespaces (see
`edgekube.install.local.sandbox`). One machine is the switch, which holds a bridge for each LAN. The others
are servers, nodes and clients, and each node has its own podman. A router connects the LANs if there are
several. No machine has a route to the outside unless the `online` option is set. Each machine has its own
ext4 file system (`disk`), so a simulated power cut (`power`) loses the data that its programs have not
synced. `limits` gives a machine the disk speed and the memory of a small board.

`topology` computes the machines and addresses from the options, `machines` starts them, and `machine_links`
connects them and injects network faults. Read `lab` first, because its class `Lab` is the interface to all of
these modules.
"""

from edgekube.lab.lab import Lab
from edgekube.lab.topology import LabError, LabOptions, Role

__all__ = ["Lab", "LabError", "LabOptions", "Role"]
