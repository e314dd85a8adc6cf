"""Role-based access control (RBAC).

Read `authorizer` first. It finds the roles that are bound to a user and evaluates them with `rules`. The
`escalation` module checks writes to roles and bindings, and `bootstrap_policy` and `reconcile` provide the
default roles. See "Using RBAC Authorization" in the Kubernetes documentation.
"""
