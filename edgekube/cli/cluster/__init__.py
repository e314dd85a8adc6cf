"""Commands that administer the whole cluster, such as `token`, `etcd` and `dashboard`.

Each module implements one command. Most of them only send requests to the API server through
`edgekube.cli.session`, so they work on any computer that has a kubeconfig. `token` is a good example to read
first.
"""
