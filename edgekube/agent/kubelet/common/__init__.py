"""Small definitions that all parts of the kubelet share.

The package contains container labels, the paths of pod files, the event
recorder, and functions that read pod specs.
"""
