"""Fleet health for dashboards: the web page, MQTT topics and Prometheus metrics.

Start with `boards`. Its controller combines each Node with its pods and statistics into a Board, a read-only
object that summarizes the node's health. `workloads` does the same for failing workloads, and `remedies`
holds the text for each problem. `history` and `interruptions` record how Boards change over time. All of this
state is kept in memory.

`api_publisher` makes these objects available through the Kubernetes API, where the page in `web` reads them.
`mqtt` publishes Boards to MQTT brokers, and `metrics` exports them to Prometheus.
"""
