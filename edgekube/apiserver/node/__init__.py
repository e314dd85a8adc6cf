"""Restricts each node to the objects that it and its pods need.

Read `authorizer` first. It decides which requests a node may make, based on `identity` and `pod_references`.
Then `restriction`, `report_limits`, `quota` and `token_requests` check the content of those requests. See
"Using Node Authorization" in the Kubernetes documentation.
"""
