"""Collects the audit events of an API server in memory."""

import asyncio
import json

from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.policy import policy_of


class AuditEvents(list):
    """An audit backend that is a list of the decoded events."""

    def put(self, line):
        self.append(json.loads(line))

    put_anonymous = put

    def put_failed_authentication(self, line, _address):
        self.put(line)

    async def run(self):
        """Only wait, because no file is written."""
        await asyncio.Event().wait()

    def auditor(self, *rules):
        """Return an auditor that writes to this list. By default, it logs everything in full detail."""
        rules = list(rules) or [{"level": "RequestResponse"}]
        return Auditor(policy_of({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}), self)

    def stages(self):
        """Return the stage and the status code of each event."""
        return [(event["stage"], event.get("responseStatus", {}).get("code")) for event in self]
