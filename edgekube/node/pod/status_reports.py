"""Reports of one pod's status."""

import asyncio

from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.node.pod.status_checkpoint import StatusCheckpoint
from edgekube.node_state.reporter import Reporter

PASSING_SECONDS = 0.25
"""How long a status waits that is expected to be out of date at once."""


class StatusReports:
    """Reports what is news; after a restart of the agent once, since a report may have been lost with it."""

    def __init__(self, pod: core_v1.Pod, *, reporter: Reporter, checkpoint: StatusCheckpoint) -> None:
        self._key = key_of(pod)
        self._uid = pod.metadata.uid
        self._reporter = reporter
        self._checkpoint = checkpoint
        self._newest: core_v1.PodStatus | None = None
        self._passing: asyncio.TimerHandle | None = None

    def load_checkpoint(self) -> core_v1.PodStatus | None:
        """Return the last status that was saved for the pod, or None if there is none."""
        return self._checkpoint.load(self._uid)

    def delete_checkpoint(self) -> None:
        """Delete the saved status of a pod that is gone."""
        self._checkpoint.forget(self._uid)

    def report_unless_replaced(self, status: core_v1.PodStatus) -> None:
        """Report a status only if no other follows at once: each is a write here and on the server."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PASSING_SECONDS if self._passing is None else self._passing.when()
        self.drop_passing()
        self._passing = loop.call_at(deadline, self.report, status)

    def drop_passing(self) -> None:
        """Forget a status that waits to be replaced."""
        if self._passing is not None:
            self._passing.cancel()
            self._passing = None

    def report(self, status: core_v1.PodStatus) -> None:
        """Save and send a status if it differs from the previous one."""
        self.drop_passing()
        if status != self._newest:
            self._newest = status
            self._checkpoint.keep(self._uid, status)
            self._reporter.pod_status(self._key, self._uid, status)
