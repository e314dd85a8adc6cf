"""Answers requests to download images, for tests whose nodes have no agent."""

from edgekube.api.edge.pod_rollouts import (
    DOWNLOADED,
    UPDATE_READY,
    update_condition,
    update_message,
    update_of,
)
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import key_of
from edgekube.client.typed import STRATEGIC_MERGE_PATCH


async def finish_download(client, pod):
    """Report that the images of a pod's update are on its node, if the server has requested them."""
    if (update := update_of(pod)) and update_condition(pod) is None:
        condition = {
            "type": UPDATE_READY,
            "status": "True",
            "reason": DOWNLOADED,
            "message": update_message(update, "Done."),
        }
        patch = {"status": {"conditions": [condition]}}
        await client.patch(PODS, key_of(pod), patch, kind=STRATEGIC_MERGE_PATCH, subresource="status")
