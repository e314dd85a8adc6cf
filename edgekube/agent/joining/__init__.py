"""The node's side of joining a cluster.

The agent calls `enroll_process`, which runs the program `enroll` in a child process. That program loads the
node's key (`identity`) and repeats `enrollment` attempts. Read `enrollment` first. Afterward,
`credential_repair` keeps the saved key and certificates intact, and `node_certificates` renews them.
"""
