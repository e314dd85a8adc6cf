"""Assembles the server's dashboards from the components in `edgekube.server.dashboards`.

Read the `leader` module first. It connects all checks to the list of problems, and runs the alerts and the
controllers that compute dashboard data. The `mqtt` module publishes the data to MQTT brokers, and the
`broker` module runs the built-in broker. The `page` module serves the web dashboard on every server.
"""
