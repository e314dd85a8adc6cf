"""Pass the HTTP proxy of `edgekube install` on to the agent, which does not inherit its environment."""

import shlex
from collections.abc import Mapping
from pathlib import Path

from edgekube.install.settings import below
from edgekube.install.steps import Step, content_of, plan_file

FILE = Path("/etc/default/edgekube")


def plan_proxy_variables(environment: Mapping[str, str], root: Path) -> list[Step]:
    """Return the steps that save HTTPS_PROXY and NO_PROXY, if set. The file's other lines are kept."""
    values = {
        name: value
        for name in ("HTTPS_PROXY", "NO_PROXY")
        if (value := environment.get(name) or environment.get(name.lower()))
    }
    if not values:
        return []
    file = below(root, FILE)
    lines = (content_of(file) or b"").decode(errors="replace").splitlines()
    lines = [line for line in lines if line.partition("=")[0].upper() not in values]
    lines += [f"{name}={shlex.quote(value)}" for name, value in values.items()]
    return list(plan_file(file, "".join(f"{line}\n" for line in lines).encode(), mode=0o600, secret=True))
