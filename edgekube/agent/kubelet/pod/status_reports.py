"""Reports the status of one pod to the server."""

import asyncio

from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.state.reporter import PodReporter
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1

TRANSIENT_STATUS_DELAY_SECONDS = 0.25
"""The delay for a status that is likely to be replaced immediately."""


class StatusReports:
    """Reports a pod's status whenever it changes.

    After an agent restart, the status is reported once even if it is unchanged, because the last report may
    have been lost.
    """

    def __init__(self, pod: core_v1.Pod, *, reporter: PodReporter, checkpoint: StatusCheckpoint) -> None:
        self._key = key_of(pod)
        self._uid = pod.metadata.uid
        self._reporter = reporter
        self._checkpoint = checkpoint
        self._newest: core_v1.PodStatus | None = None
        self._delayed_report: asyncio.TimerHandle | None = None

    def load_checkpoint(self) -> core_v1.PodStatus | None:
        """Return the last status that was saved for the pod, or None if there is none."""
        return self._checkpoint.load(self._uid)

    def delete_checkpoint(self) -> None:
        """Delete the saved status of a pod that is gone."""
        self._checkpoint.forget(self._uid)

    def forget_last_report(self) -> None:
        """Make the next status be reported even if it is unchanged, because the server may lack it."""
        self._newest = None

    def report_unless_replaced(self, status: core_v1.PodStatus) -> None:
        """Report a pod status after a short delay, unless a newer status replaces it first.

        Skipping a report saves two disk writes, one on the node and one on the server.
        """
        loop = asyncio.get_running_loop()
        deadline = (
            loop.time() + TRANSIENT_STATUS_DELAY_SECONDS
            if self._delayed_report is None
            else self._delayed_report.when()
        )
        self.cancel_delayed_report()
        self._delayed_report = loop.call_at(deadline, self.report, status)

    def cancel_delayed_report(self) -> None:
        """Cancel the pod status report that is waiting to be sent after a delay, if there is one."""
        if self._delayed_report is not None:
            self._delayed_report.cancel()
            self._delayed_report = None

    def report(self, status: core_v1.PodStatus) -> None:
        """Save a pod's status and send it to the server, if it differs from the previous status."""
        self.cancel_delayed_report()
        if status != self._newest:
            self._newest = status
            self._checkpoint.save(self._uid, status)
            self._reporter.pod_status(self._key, self._uid, status)
