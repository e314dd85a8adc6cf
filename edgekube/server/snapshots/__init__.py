"""Back up and restore a cluster with encrypted snapshots.

`archive` defines the file format and takes snapshots of a running server. Read it first. `scheduled` saves a
snapshot when `digest` shows that data has changed, and `folder` lists and verifies the saved ones. `restore`
puts a snapshot back into the data directory while it holds `server_lock`. `recovery` runs before the server
starts. It completes an interrupted restore and repairs damaged keys.

`node_copies` keeps the snapshot of a single server on other nodes. `takeover` restores it there, and
`succession` stops the old server if it returns.
"""
