"""Adapters for the Linux machine on which a server or an agent runs.

`board` reads the hardware, `network` configures interfaces and nftables, and `runtime` runs containers. Each
has an interface in its `base` module, which is the one to read first, and a fake in `edgekube.testing`.
`service` reports the state of the process to systemd and to the CLI.
"""
