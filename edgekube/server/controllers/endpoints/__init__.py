"""Controllers that publish the addresses behind each Service as EndpointSlices and Endpoints.

`selected_pods` finds a Service's pods, `pod_endpoints` converts them to endpoints, `plan` packs those into
slices, and `controller` writes the slices. `mirroring` handles Services that have no selector. Start with
`controller`.
"""
