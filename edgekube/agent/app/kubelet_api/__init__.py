"""The kubelet's HTTPS port, through which tools such as Prometheus read metrics, pods and logs.

Read `activation` first. It runs in the agent, accepts the connections, and passes them to a separate process
that exists only while the port is in use. That process runs `server`, which authorizes each request and reads
the data from the agent. It uses `connections` for its clients and `api_client` for the API server.
`certificate` is a short-lived program that creates the serving certificate.
"""
