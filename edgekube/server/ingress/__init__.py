"""The default ingress controller, which configures an HAProxy on a node from Ingress objects.

`controller` watches Ingresses, Services, EndpointSlices and TLS Secrets. `plan` turns them into a routing
table, `haproxy` renders the table as a configuration file, and `haproxy_process` applies it to the running
proxy. `rejected` leaves out any Ingress that HAProxy rejects.

Read `plan` first, and then `controller`.
"""
