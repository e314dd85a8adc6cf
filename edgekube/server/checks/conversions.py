"""Checks that the custom resources with a conversion webhook can be listed.

One resource that cannot be listed stops the deletion of namespaces, and all syncs of Argo CD. Only the
preferred version is tried, because many add-ons run without the webhook for their unused versions.
"""

import asyncio
import math
from dataclasses import replace

from edgekube.api.errors import InternalError, StatusError
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import version_order
from edgekube.client.base import Unreachable
from edgekube.client.typed import Client
from edgekube.lib.json_types import JsonObject
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.tasks import gather, time_limit

INTERVAL_SECONDS = 25.0
TIMEOUT_SECONDS = 10.0
MAX_OBJECTS = 10
"""The size of each list. The webhook is called only for objects that are stored in another version."""


class ConversionChecks:
    """Lists a few objects of each CRD that has a conversion webhook, and keeps the failures in `problems`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._resources: dict[Subject, AnyResource] = {}
        self._due_at = -math.inf
        self.problems: dict[Subject, Problem] = {}

    def observe(self, subject: Subject, definition: JsonObject) -> None:
        """Record the current form of a CRD, which is empty after its deletion."""
        spec = definition.get("spec", {})
        served = [each["name"] for each in spec.get("versions", ()) if each["served"]]
        if not served or spec.get("conversion", {}).get("strategy") != "Webhook":
            self._resources.pop(subject, None)
            self.problems.pop(subject, None)
            return
        self._resources[subject] = replace(
            CUSTOM_RESOURCE_DEFINITIONS,
            group=spec["group"],
            version=min(served, key=version_order),
            kind=spec["names"]["kind"],
            plural=spec["names"]["plural"],
        )

    async def poll(self) -> None:
        """Repeat the lists if they are due."""
        now = asyncio.get_running_loop().time()
        if self._resources and now >= self._due_at:
            self._due_at = now + INTERVAL_SECONDS
            await gather(*(self._check(*each) for each in self._resources.items()))

    async def _check(self, subject: Subject, resource: AnyResource) -> None:
        try:
            async with time_limit(TIMEOUT_SECONDS):
                await self._client.list(resource, limit=MAX_OBJECTS)
        except (InternalError, TimeoutError) as error:
            message = str(error)[:500] or "The conversion webhook does not respond."
            self.problems[subject] = Problem(reason="ConversionFailing", subject=subject, message=message)
        except (StatusError, Unreachable):
            return  # The error says nothing about the webhook.
        else:
            self.problems.pop(subject, None)
