"""A filter that translates k3s flags and configuration files into edgekube settings."""

import re
import shlex
from collections.abc import Mapping

DOCUMENTATION = """
name: settings
short_description: Merge edgekube or k3s command lines and configurations into edgekube settings
description:
  - Later values override earlier ones, but repeatable flags accumulate. k3s flags are renamed to their
    edgekube equivalents.
  - Flags for k3s components that edgekube does not have are ignored. All other flags are passed on, and
    edgekube validates them.
author: The edgekube authors
options:
  _input: {description: Command lines and dictionaries., type: list, elements: raw, required: true}
  kept:
    description: A host's present settings, which apply unless the input names them. C(tls-san) accumulates.
    type: dict
"""
EXAMPLES = """
# {"settings": {"node-interface": "eth0", "max-pods": "20"}, "ignored": ["write-kubeconfig-mode=644"]}
merged: "{{ ['--flannel-iface eth0 --write-kubeconfig-mode 644', {'kubelet-arg': ['max-pods=20']}] |
  edgekube.fleet.settings }}"
"""
RETURN = """
_value: {description: C(settings) and the list of C(ignored) flags., type: dict}
"""
RENAMED = {
    "advertise-address": "advertise",
    "bind-address": "bind",
    "debug": "verbose",
    "flannel-iface": "node-interface",
    "https-listen-port": "port",
    "node-label": "node-labels",
    "node-taint": "register-with-taints",
}
REPLACED = {
    "disable-agent=True": ("role", "server"),
    "flannel-backend=host-gw": ("network", "routes"),
    "flannel-backend=vxlan": ("network", "vxlan"),
}
# Other flannel backends are deliberately not ignored. A user who requests WireGuard must get an error
# instead of unencrypted traffic.
IGNORED = re.compile(
    r"disable-(agent|cloud-controller|helm-controller)|write-kubeconfig.*|secrets-encryption|snapshotter"
    r"|prefer-bundled-bin|etcd-expose-metrics|kube-(controller-manager|scheduler|proxy)-arg|(agent-)?token"
    r"|etcd-snapshot-(retention|schedule-cron)"
)
WRAPPERS = {"kubelet-arg", "kube-apiserver-arg"}
IGNORED_COMPONENTS = {"coredns", "runtimes"}
"""The values of `--disable` that name parts of k3s that are not separate components in edgekube."""
REPEATED = {"bind", "disable", "pin-image", "tls-san"}
COMMA_SEPARATED = {
    "allowed-unsafe-sysctls",
    "kubelet-allow-cidr",
    "node-labels",
    "register-with-taints",
    "runtime-handlers",
    "ssh-ports",
}


def parse(line):
    """Parse a command line into (flag, value) pairs. A flag without a value gets True.

    Raises:
        ValueError: A word is neither a flag nor the value of a flag.
    """
    pairs = []
    for word in shlex.split(line):
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            pairs.append((name, {"true": True, "false": False}.get(value, value) if equals else True))
        elif pairs and pairs[-1][1] is True:
            pairs[-1] = (pairs[-1][0], word)
        else:
            raise ValueError(f"{word!r} in {line!r} is neither a --flag nor the value of one")
    return pairs


def flatten(source):
    """Yield the (flag, value) pairs of a command line or dictionary, with one pair per list item."""
    for name, values in source.items() if isinstance(source, Mapping) else parse(source or ""):
        for value in values if isinstance(values, list) else [values]:
            if name in WRAPPERS:
                yield from parse(shlex.quote(f"--{value.lstrip('-')}"))
            elif name in {"disable", "tls-san"} and value:
                yield from ((name, each.strip()) for each in value.split(","))
            elif value is not None:
                yield name, value


def settings(sources, kept=None):
    """Return a dictionary with the merged `settings` and the list of `ignored` flags."""
    kept = dict(kept or {})
    names = [value for _, value in flatten({"tls-san": kept.get("tls-san")})]
    merged = {"tls-san": names} if names else {}
    ignored = []
    for source in sources:
        for flag, given in flatten(source):
            name, value = REPLACED.get(f"{flag}={given}", (RENAMED.get(flag, flag), given))
            if IGNORED.fullmatch(name) or (name == "disable" and (not value or value in IGNORED_COMPONENTS)):
                ignored.append(name if name.endswith("token") else f"{name}={value}")
            elif name in REPEATED:
                merged[name] = list(dict.fromkeys([*merged.get(name, ()), value]))
            elif name in COMMA_SEPARATED and name in merged:
                merged[name] = f"{merged[name]},{value}"
            else:
                merged[name] = value
    return {"settings": kept | merged, "ignored": ignored}


class FilterModule:
    """edgekube.fleet.settings."""

    def filters(self):
        """Return the filters by name."""
        return {"settings": settings}
