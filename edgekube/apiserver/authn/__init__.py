"""Authentication, which determines the user that sent an API request.

Read `authenticator` first. It extracts the credentials and tries each authentication method in order. The
methods are client certificates (`node_certificates` for nodes, `certificates` for other clients),
ServiceAccount tokens (`service_accounts`, `jwt`) and opaque tokens (`tokens`, `token_file`). After that,
`impersonation` may replace the user.
"""
