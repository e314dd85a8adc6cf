"""Controllers that connect the cluster to a cloud provider, like cloud-controller-manager.

They watch Services, Nodes and volumes, call the provider through the interfaces in
`edgekube.server.cloud.base`, and write the results back to the API. A controller does nothing if the provider
lacks its feature. Start with `load_balancers`.
"""
