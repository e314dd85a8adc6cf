"""TCP ports that every node listens on itself, which no Service or hostPort may take at a node's addresses."""

SSH = 22
KUBELET = 10250
PROXY_HEALTH = 10256
NEIGHBOURS = 8473
"""UDP: probes by which boards find their neighbours. TCP: layers of images for them."""
MACHINE_PORTS = frozenset({SSH, NEIGHBOURS, KUBELET, PROXY_HEALTH})
DASHBOARD = 6446
DASHBOARD_BROKER = 6883
"""Of servers only, by default: the web page, and the MQTT broker for dashboards. Passwords are sent there."""
