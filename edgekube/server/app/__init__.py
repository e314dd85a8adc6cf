"""Assembles the server, the process that runs the control plane.

`main` opens the store and starts a standalone server. `control_plane` creates what every server runs, which
includes the API server and the MQTT broker. `leader` creates what only one server runs: the controllers, the
scheduler and the hub, which communicates with agents. With several servers, the subpackage `ha` replaces the
startup code in `main` and runs the leader's components only on the elected server.

Read `main` first, and then `control_plane`.
"""
