"""Reports the state of a server or an agent process to the rest of its machine.

Read `health_socket` first, which serves `edgekube status`. `service_notify` reports readiness and liveness to
systemd, and `upgrade_status` reads the result of the last upgrade.
"""
