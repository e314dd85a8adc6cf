"""NetworkPolicy enforcement on a node.

Start with `enforcer`, the control loop that watches the node's cluster cache. It calls `plan` to resolve
selectors to pod addresses, and programs the result as packet filter rules.
"""
