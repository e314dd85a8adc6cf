"""Reads a container's termination message from its message file or from the end of its log."""

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.log.container_log import tail_text
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo

MAX_FILE_BYTES = 4096
LOG_LINES = 80
LOG_BYTES = 2048


def termination_message(folder: PodFolder, container: core_v1.Container, info: ContainerInfo) -> str:
    """Return a container's termination message (at most 4 KiB), or "" if there is none.

    Args:
        folder: The pod's directory on the node.
        info: The runtime's state of the exited container.
    """
    attempt = container_labels.attempt_of(info.labels)
    try:
        with folder.termination(container.name, attempt).open("rb") as file:
            text = file.read(MAX_FILE_BYTES).decode(errors="replace")
    except OSError:
        text = ""
    if not text and info.exit_code != 0 and container.termination_message_policy == "FallbackToLogsOnError":
        text = tail_text(folder.log(container.name, attempt), lines=LOG_LINES, limit=LOG_BYTES)
    return text
