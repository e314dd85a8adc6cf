"""Runs pods. Each pod has one worker that keeps its containers in line with its spec.

A worker repeats these steps whenever the pod or one of its containers changes. First, `observer` collects the
pod's current state. Then `plan` decides on the next steps, and `status` computes the pod's status. Neither
does I/O. Next, `status_reports` sends the status to the server. Finally, `executor` performs the steps, using
`sandbox`, `container_spec`, `container_stopper` and `resizer`.

Start with `worker`, then read `state` for the data types and `plan` for the decisions.
"""
