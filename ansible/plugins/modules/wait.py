"""Module that waits on a server until it, or a node, is healthy."""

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
    description: Also wait until this node is Ready and its agent answers a request.
    type: str
  etcd:
    description: Also wait until every member of etcd is a healthy voter.
    type: bool
    default: false
  timeout:
    description: Seconds.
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
GET = ("get", "--request-timeout=10s", "--raw")


def conditions(params):
    """Yield what has to become true, each with the arguments of a command that succeeds when it is."""
    yield "the API is ready", [*GET, "/readyz"]
    if params["etcd"]:
        yield "all members of etcd are healthy", ["etcd", "member-list", "--wait=1", "--timeout=10s"]
    if node := params["node"]:
        # The Ready condition outlasts an agent that does not come back; only a living one lists its logs.
        yield f"the agent of {node} answers", [*GET, f"/api/v1/nodes/{node}/proxy/logs/"]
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
                    "See `sudo edgekube status` on that host."
                )
            time.sleep(1)
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
