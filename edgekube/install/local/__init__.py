"""Runs, inspects and removes edgekube on the local machine.

`up` implements `edgekube up` and `edgekube down`. It starts a `supervisor` process, which runs the server and
the agent, usually inside a `sandbox` of Linux namespaces. `host_network` and `port_publisher` connect that
sandbox to the host's network. `installation`, `preflight` and `uninstall` handle a machine on which systemd
runs the services. Read `up` first, and then `sandbox`.
"""
