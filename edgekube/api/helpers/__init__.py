"""Small functions and constants that interpret Kubernetes API objects.

The API server, the controllers, the scheduler and the agent share them, much like k8s.io/component-helpers.
Each module covers one topic and does no I/O. `conditions`, `selectors` and `taints` are good places to start.
"""
