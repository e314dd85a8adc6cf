"""The tokens, messages and rules of trust with which a machine joins a cluster.

The node creates a private key, which is its identity, and sends a join request to a server. It uses a
configured URL or discovers servers on the LAN over CoAP. It verifies the server with the CA hash in its join
token. The server turns the request into a CertificateSigningRequest, which a valid token or an administrator
approves. The node repeats its request until it receives its certificates and the cluster settings, and saves
them on disk.

`edgekube.agent.joining` is the node's side, and `edgekube.server.joining` is the server's. Additional servers
join through `edgekube.server.ha` instead. Read `messages` and `join_tokens` first.
"""
