"""Enforces the Pod Security Standards during admission.

The `plugin` module reads a Namespace's labels and checks pods and pod templates against them. The checks
themselves are in `edgekube.api.podsecurity`.
"""
