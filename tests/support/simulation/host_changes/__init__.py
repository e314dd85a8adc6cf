"""Adds upgrades, changed settings and security updates to the simulation.

The owner adds changes to the real carrier DaemonSet (`fleet`, `steps`). Its containers run a model of
`carrier.sh` around the real decisions (`carrier`), and each `machine` has a model of `upgrade.sh`.
`invariants` and `recovery` compare what is installed with the server's claims. Read `machine` first.
"""
