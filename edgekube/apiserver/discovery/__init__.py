"""Serves API discovery and the other non-resource paths, such as /version, /healthz and /metrics.

`non_resource_paths.py` creates the handlers that `ApiServer` registers, so read it first. `documents.py`
builds the discovery documents from the scheme.
"""
