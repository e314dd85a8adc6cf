"""The server, which runs the control plane around the API server in `edgekube.apiserver`.

Read `app` first, which assembles the process and lists its components. The `controllers` and the `scheduler`
act on API objects. The `hub` exchanges messages with the agents through the MQTT `broker`. `health` finds the
problems of the fleet, and `dashboards` shows them. Each other package implements one feature.

The server never imports `edgekube.agent`. What both need is in `edgekube.protocol` and `edgekube.config`.
"""
