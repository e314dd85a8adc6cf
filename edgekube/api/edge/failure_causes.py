"""Defines how the cause of a pod's failure travels from where it arises to the list of problems.

Kubernetes' own reasons, such as ErrImagePull or Unschedulable, cover many causes, and its messages contain
names that users choose. Each component therefore also reports a reason of the problem catalog. The agent and
the scheduler add a pod condition to the status that they write anyway. A controller annotates its Warning
event, which it records again when it retries after a restart.
"""

CAUSE = "edgekube.io/Cause"
"""The type of the scheduler's pod condition, and the key of the event annotation."""
PROBE_FAILED = "probe failed"
"""The kubelet's words before the output of a probe. Messages for readers outside of RBAC end there."""
CONTAINER_CAUSE_PREFIX = "cause.edgekube.io/"
"""The type of the agent's pod condition, which is followed by the name of a container.

The condition explains why the container is waiting or has last exited. Its message has the details that the
container's status lacks. If an image is unavailable, the message is the image's name.
"""
