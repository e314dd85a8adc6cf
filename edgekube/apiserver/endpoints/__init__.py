"""The handlers that serve the Kubernetes REST API, independently of HTTP.

`ApiHandler` takes an authenticated `Request`, authorizes it and builds a `RequestContext`. It then calls the
handler for the verb, which reads from the watch caches or writes through the registry. Finally, it converts
the response to the requested version, representation and media type.

Read `handler.py` first, then `verbs.py` and `list_watch.py`.
"""
