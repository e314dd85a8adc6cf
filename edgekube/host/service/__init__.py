"""Reports the state of a server or an agent process to the rest of its machine.

Read `health_socket` first, which serves `edgekube status`. `service_notify` reports readiness and liveness to
systemd. `upgrade_status` and `full_disks` find the problems of the machine that both processes report.
`os_updates` finds its pending security updates.
"""
