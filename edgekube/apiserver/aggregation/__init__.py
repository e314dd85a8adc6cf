"""The aggregation layer, which serves API groups from extension API servers.

Read `controller` first. It watches APIServices and uses `availability` and `openapi` to probe their servers
and download their schemas. The `proxy` module forwards requests to those servers, and `autoregister` creates
the APIServices for the groups that this server serves itself.
"""
