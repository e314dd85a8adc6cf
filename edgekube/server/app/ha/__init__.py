"""Assembles a server of a multi-server control plane from the parts in `edgekube.server.ha`.

Read the modules `startup` and `replica` first. `startup` creates or joins the etcd cluster. `replica` then
serves the API and takes part in leader election. `leadership` runs while this server is the elected leader.
`brokers` connects to the MQTT brokers of all servers.
"""
