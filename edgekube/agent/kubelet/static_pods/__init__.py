"""Runs static pods, which are defined by files on the node and need no control plane.

Start with `source`, which scans the manifest directory and maintains a mirror pod in the API for each static
pod. `manifest` parses and validates the files. `system_pods` uses mirror pods to show agent components, such
as DNS, in kube-system.
"""
