"""Updates pods without risking the running version: it downloads first, and goes back if the update fails.

The server requests both steps with pod annotations, and the node responds with pod conditions. They are
defined in `edgekube.api.edge.pod_rollouts`. The kubelet imports this package when it sees the first such
annotation.

`manager` follows the annotated pods. It starts a `download` for each announced update, and a *switch* for
each pod that is to run a new version. `switch`, `trial` and `connection` observe a switch, `plan` decides how
it proceeds, and `records` saves these decisions, so that they survive a power cut.

Start with `plan`, and then read `manager`.
"""
