"""The composition roots that assemble the agent and the server from the other packages.

The CLI parses flags into options and calls into `agent` or `server`. These subpackages create the real
implementations, pass them to each other's constructors and run them as asyncio tasks. Features belong in the
lower packages, not here.

Read `agent.main` for the agent and `server.control_plane` for the server.
"""
