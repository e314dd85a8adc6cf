"""Report the workloads whose requests this server keeps denying. Each server sees only its own requests."""

import asyncio

from edgekube.api.errors import StatusError
from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.server import ApiServer
from edgekube.client.typed import Client
from edgekube.lib.problems import MAX_PER_SOURCE, Problem, Problems, Subject
from edgekube.server.health.pod_failures import MAX_MESSAGE, printable, workload_of

INTERVAL_SECONDS = 10.0


async def report_denied_pods(api: ApiServer, problems: Problems, *, client: Client) -> None:
    """Report until canceled. A problem ends as soon as the permission is granted or the pod is deleted."""
    authorization = api.handler.services.authorization
    while True:
        found: dict[Subject, Problem] = {}
        for each in api.denials.lasting():
            if len(found) >= MAX_PER_SOURCE or authorization.allows(each.user, each.access):
                continue
            try:
                pod = await client.get(PODS, each.pod)
            except StatusError:
                continue  # The pod was deleted, or the store has a problem of its own.
            message = f"Its ServiceAccount {pod.spec.service_account_name} may not {each.access}."
            problem = Problem(
                reason="PermissionMissing",
                subject=workload_of(pod),
                message=printable(message, MAX_MESSAGE),
            )
            if pod.status.phase != "Succeeded" and each.user.name.endswith(
                f":{pod.spec.service_account_name}"
            ):
                found.setdefault(problem.subject, problem)
        problems.update("denials", found.values())
        await asyncio.sleep(INTERVAL_SECONDS)
