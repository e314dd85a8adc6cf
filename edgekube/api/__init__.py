"""The Kubernetes API model: types, resources, and the rules for processing objects.

The API server, the controllers, the agent and the CLI all build on this package. Read `resource` first, which
describes an API resource, and then `scheme`, which lists all resources. `types` has the generated object
types, and `errors` has the API errors.

An object in a request is a JSON tree, or is decoded to one by `protobuf`. `patch` and `managed_fields`
compute the result of a patch or an apply. A built-in object is then normalized by `schema`, completed by
`defaults` and checked by `validation`. For a custom resource, `structural` and `cel` do this work. `openapi`
publishes the schemas to clients.

`helpers` has shared functions that interpret standard objects, and `edge` defines the features that edgekube
adds to Kubernetes.
"""
