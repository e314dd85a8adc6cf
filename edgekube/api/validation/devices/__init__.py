"""Validates the kinds of the resource.k8s.io API group (Dynamic Resource Allocation).

`claims` covers the requests for devices, and `resource_slice` covers the devices that drivers publish. Read
`claims` first, because it also defines the shared helpers.
"""
