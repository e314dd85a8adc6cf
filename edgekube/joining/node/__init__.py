"""The node's side of joining a cluster.

The agent calls `enroll_process`, which runs the program `enroll` in a child process. That program loads the
node's key (`identity`) and repeats `enrollment` attempts, which contact servers through `client`. Read
`enrollment` first. `credential_repair` keeps the saved key and certificates intact afterward.
"""
