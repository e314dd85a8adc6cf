"""The state that the hub (the server component that talks to agents) keeps for each node.

The state is kept only in memory. Read `resync_state` first, which explains how the hub keeps a node's objects
up to date. `registry` holds the session of each node. The other modules renew node Leases, and detect
unstable connections and duplicate agents.
"""
