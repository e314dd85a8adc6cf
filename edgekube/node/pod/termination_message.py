"""Termination message of a container: from its file, or the end of its log."""

from edgekube.api.types import core_v1
from edgekube.node.common import container_labels
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.log.container_log import tail_text
from edgekube.runtime.base import ContainerInfo

FILE_LIMIT = 4096
LOG_LINES = 80
LOG_BYTES = 2048


def termination_message(folder: PodFolder, container: core_v1.Container, info: ContainerInfo) -> str:
    """Return the message, at most 4 KiB; "" when there is none."""
    attempt = container_labels.attempt_of(info.labels)
    try:
        with folder.termination(container.name, attempt).open("rb") as file:
            text = file.read(FILE_LIMIT).decode(errors="replace")
    except OSError:
        text = ""
    if not text and info.exit_code != 0 and container.termination_message_policy == "FallbackToLogsOnError":
        text = tail_text(folder.log(container.name, attempt), lines=LOG_LINES, limit=LOG_BYTES)
    return text
