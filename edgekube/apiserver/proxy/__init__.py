"""The `proxy` subresources of pods, Services and nodes.

Read `handler` first. It resolves the target and forwards the request. It uses `link_rewriter` for redirects
and HTML pages, and `tunnel` for upgraded connections. See "Proxies" in the Kubernetes documentation.
"""
