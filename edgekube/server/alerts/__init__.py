"""Notifies the owner of new and resolved problems, and calls the heartbeat URLs that reveal a dead server.

Each destination is a Secret, which `settings` defines. On the leader, `service` runs one loop for each of
them. The loop passes the cluster's list of problems to `plan`, which decides what is due. `message` writes
the text, and `delivery` sends it. Read `plan` first.

A server imports this package only after a destination has been added.
"""
