"""Joins a new machine to the cluster as a node, and lets a node find its server again.

The node creates a private key, which is its identity, and sends a join request to a server. It uses a
configured URL or discovers servers on the LAN over CoAP. It verifies the server with the CA hash in its join
token. The server turns the request into a CertificateSigningRequest, which a valid token or an administrator
approves. The node repeats its request until it receives its certificates and the cluster settings, and saves
them on disk.

The subpackage `node` is the client side, and `server` is the server side. Read `messages` first, then
`node.enrollment` and `server.handler`. Additional servers join through `edgekube.ha` instead.
"""
