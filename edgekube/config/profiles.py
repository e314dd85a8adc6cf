"""Define the hardened profile, which changes the defaults of several security options at once.

An option that the user sets takes precedence over the profile. docs/how-to/harden.md describes the effects.
"""

from dataclasses import replace

from edgekube.config.options import AgentOptions, ServerOptions

HARDENED = "hardened"
PROFILES = ("default", HARDENED)
HARDENED_KUBELET = {"seccomp_default": True, "pod_max_pids": 4096, "ssh_ports": ()}
"""The KubeletConfig values of a hardened node."""


def with_server_profile(options: ServerOptions) -> ServerOptions:
    """Return a server's options with the defaults of its profile.

    Apply this last, because a server can inherit its profile from the cluster that it joined.
    """
    if options.profile != HARDENED:
        return options
    return replace(
        options,
        pod_security_default=options.pod_security_default or "restricted",
        audit_log_path=options.audit_log_path or options.data_dir / "logs" / "audit.log",
        discovery=False,
    )


def with_agent_profile(options: AgentOptions) -> AgentOptions:
    """Return an agent's options with the defaults of its profile."""
    if options.profile != HARDENED:
        return options
    return replace(options, node=replace(options.node, kubelet={**HARDENED_KUBELET, **options.node.kubelet}))
