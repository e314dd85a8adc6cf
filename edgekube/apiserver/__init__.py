"""The Kubernetes API server, which is the only component that accesses the store.

`serving` accepts an HTTP request and authenticates it with `authn`. `endpoints` then applies flow control,
authorizes the request and calls the handler for its verb. Reads come from the watch caches in `cache`. Writes
go through `registry`, which runs `admission` and validation before it updates the `store`. Components in the
same process skip HTTP and use `in_process`. Requests for pods, nodes and extension servers are routed by
`upstreams`.

Read `server.py` first, because it assembles all parts. Continue with `endpoints/handler.py` and
`registry/registry.py`.
"""
