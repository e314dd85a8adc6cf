"""Provide the container images that a node's pods need.

Start with `manager`, which pod workers call before they create a container. It prefers images that were
pushed to the cluster (`pushed`), and then those that were imported from archives (`imported`). Otherwise it
checks the pod's access to a local image (`pull_records`) or pulls the image.
"""
