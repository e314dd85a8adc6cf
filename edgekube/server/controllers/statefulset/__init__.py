"""The StatefulSet controller, which runs pods with stable names and storage.

`controller` reads the caches and applies the changes that `plan` decides on. `pods` builds the pod and the
claims for each ordinal. Start with `plan`.
"""
