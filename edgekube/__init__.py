"""edgekube is a Kubernetes implementation for fleets of Raspberry Pis and other ARM boards.

The packages are grouped by where they run. The `server` runs the control plane around the `apiserver`. The
`agent` runs pods on each node. They exchange the messages in `protocol`, and reach their machine through
`host`. `cli` provides the `edgekube` command, and `install` sets up machines.

Read docs/development/code-map.md first.
"""

__version__ = "0.1.0"
