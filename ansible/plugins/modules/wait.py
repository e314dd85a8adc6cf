"""A module that runs on a server and waits until that server or a node is healthy."""

import time

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM

DOCUMENTATION = """
module: wait
short_description: Wait until a server or a node of edgekube is healthy
description:
  - Runs on a server, and waits until its API is ready.
author: The edgekube authors
extends_documentation_fragment: edgekube.fleet.program
options:
  node:
    description: Also wait until this node is Ready and its agent responds to a request.
    type: str
  etcd:
    description: Also wait until every member of etcd is a healthy voter.
    type: bool
    default: false
  timeout:
    description: The maximum time to wait, in seconds.
    type: int
    default: 300
"""
EXAMPLES = """
- name: Wait for the node
  edgekube.fleet.wait:
    node: pi-03
  delegate_to: pi-01
"""
ARGUMENTS = {
    "program": {"type": "path", "default": PROGRAM},
    "node": {},
    "etcd": {"type": "bool", "default": False},
    "timeout": {"type": "int", "default": 300},
}
AGENT_RESPONDS = "the agent of {node} responds"
GET = ("get", "--request-timeout=10s", "--raw")


def conditions(params):
    """Yield (description, arguments) for each condition. The command succeeds when the condition is met."""
    yield "the API is ready", [*GET, "/readyz"]
    if params["etcd"]:
        yield "all members of etcd are healthy", ["admin", "etcd", "list", "--wait=1", "--timeout=10s"]
    if node := params["node"]:
        # A node stays Ready for a while after its agent has stopped. Only a running agent can list its logs.
        yield AGENT_RESPONDS.format(node=node), [*GET, f"/api/v1/nodes/{node}/proxy/logs/"]
        yield f"node {node} is Ready", [*GET, f"/api/v1/nodes/{node}/proxy/healthz"]


def main():
    """Run the module."""
    module = AnsibleModule(ARGUMENTS)
    seconds = module.params["timeout"]
    deadline = time.monotonic() + seconds
    for what, words in conditions(module.params):
        while (result := module.run_command([module.params["program"], *words]))[0]:
            if time.monotonic() > deadline:
                module.fail_json(
                    msg=f"timed out after {seconds} s waiting until {what}: {result[2].strip()}\n"
                    "For details, run `sudo edgekube status` on that host.",
                    offline=what == AGENT_RESPONDS.format(node=module.params["node"]),
                )
            time.sleep(1)
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
