"""The keys, certificates and tokens of a cluster, and their renewal and revocation.

When a server starts, `credentials` creates or loads its CAs, certificates and tokens. `certificate_renewal`
then keeps the server's certificates valid. `secrets_encryption` manages the keys that encrypt Secrets at
rest. `server_files` and `revocations` support snapshots: the first lists the files to include, and the
second keeps revoked credentials revoked after a restore. `shared_revocations` copies those records between
servers.

`ca_rotation` and `rotation_service` replace all CAs and keys of a running cluster.

Read `credentials` first. The certificate primitives are in `edgekube.lib.pki`.
"""
