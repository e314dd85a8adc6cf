"""Generate the systemd units of a machine.

The units contain no flags, because `edgekube service` reads them from the settings file.
"""

import re
from collections.abc import Sequence
from pathlib import Path

from edgekube.host.service import health_socket
from edgekube.install.settings import AGENT, SANDBOX, SERVER, TOKEN_FILE, Settings
from edgekube.install.steps import ProvisionError

FOLDER = Path("/etc/systemd/system")
WANTS = FOLDER / "multi-user.target.wants"
SLICE = "edgekube.slice"
PODS = "pods"
STOP_ORDER = (SANDBOX, AGENT, PODS, SERVER)

_HEADER = (
    "# Written by `edgekube install`. Settings: /etc/edgekube/config.yaml; "
    "for the rest: systemctl edit {unit}\n"
)
_SLICE = """\
[Unit]
Description=edgekube services

[Slice]
# Busy pods must not starve what supervises them.
CPUWeight=400
MemoryLow=64M
"""
_DAEMON = """\
[Unit]
Description=edgekube {service}
# Neither network-online.target nor time-sync.target: what is on the disk starts without them.
After=network.target
RequiresMountsFor={data_dir}
StartLimitIntervalSec=0
{order}
[Service]
Type=notify
ExecStart={program} service {service}
EnvironmentFile=-/etc/default/edgekube
SyslogIdentifier=edgekube-{service}
Slice=edgekube.slice
Restart=always
RestartSec=3
WatchdogSec=60
TimeoutStartSec=300
TimeoutStopSec=45
TimeoutAbortSec=10
TasksMax=infinity
OOMPolicy=continue
# A core dump would hold keys and Secrets.
LimitCORE=0:infinity
{body}
[Install]
WantedBy=multi-user.target
"""
_ORDER = {
    AGENT: """\
Requires=edgekube-pods.service
# At shutdown the agent stops first, while the server still takes its reports.
After=edgekube-pods.service edgekube-server.service
""",
}
_BODY = {
    SERVER: """\
KillMode=mixed
OOMScoreAdjust=-900
# This limit counts all processes of a user ID, and a pod that runs as root can switch to a helper's ID.
LimitNPROC=infinity
ExecStartPre=+/bin/mkdir -p {writable}
ProtectSystem=strict
ReadWritePaths={optional}
RuntimeDirectory=edgekube-ingress
RuntimeDirectoryMode=0700
ProtectHome=read-only
PrivateTmp=yes
PrivateDevices=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
NoNewPrivileges=yes
LockPersonality=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK AF_PACKET
CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW CAP_NET_BIND_SERVICE CAP_DAC_READ_SEARCH CAP_SYS_RESOURCE
# These start and stop the helper programs, which run as other users, and manage etcd's files.
CapabilityBoundingSet=CAP_SETUID CAP_SETGID CAP_CHOWN CAP_KILL CAP_DAC_OVERRIDE CAP_FOWNER
# This lets the server enable TCP keep-alive on the broker's sockets with pidfd_getfd.
CapabilityBoundingSet=CAP_SYS_PTRACE
SystemCallFilter=@system-service pidfd_getfd adjtimex clock_adjtime clock_adjtime64
SystemCallErrorNumber=EPERM
""",
    AGENT: """\
# Pods outlive the agent. They would inherit any restriction of system calls, capabilities
# or mounts, so this unit sets none.
LimitNOFILE=1048576
LimitNPROC=infinity
KillMode=process
Delegate=yes
""",
    SANDBOX: """\
KillMode=mixed
Delegate=yes
""",
}
_PODS = """\
[Unit]
Description=edgekube pods (stopping this ends them all)
After=network.target
RequiresMountsFor={data_dir}

[Service]
# systemd does not know the pods' processes, and would wait 90 s for those that no agent has ended.
Type=oneshot
RemainAfterExit=yes
ExecStop={program} service stop-pods
TimeoutStopSec=45
Slice=edgekube.slice
"""


def unit_name(service: str) -> str:
    """Return the name of the systemd unit of an edgekube service."""
    return f"edgekube-{service}.service"


def all_names() -> tuple[str, ...]:
    """Return the names of all systemd units that edgekube can install, in stop order."""
    return (*map(unit_name, STOP_ORDER), SLICE)


def render(settings: Settings, program: Sequence[str]) -> dict[str, str]:
    """Return the text of each unit that the machine's role needs, keyed by unit name.

    Args:
        program: The command that runs edgekube.

    Raises:
        ProvisionError: A path contains a character that a unit file cannot represent.
    """
    writable = [str(settings.data_dir / SERVER), str(health_socket.FOLDER)]
    if audit_log := settings.values.get("audit-log-path"):
        writable.append(str(Path(audit_log).parent))
    if (store := str(settings.values.get("store", ""))).startswith("sqlite:"):
        writable.append(str(Path("/", store.removeprefix("sqlite:").lstrip("/")).parent))
    # A server that joins other servers erases the secret of its token afterward.
    token = [TOKEN_FILE] if "server" in settings.values else []
    fields = {
        "program": _quoted(program),
        "data_dir": _quoted([str(settings.data_dir)]),
        "writable": _quoted(writable),
        "optional": _quoted([f"-{path}" for path in (*writable, *token)]),
    }
    texts = {SLICE: _SLICE}
    if AGENT in settings.services:
        texts[unit_name(PODS)] = _PODS.format(**fields)
    for service in settings.services:
        body = _BODY[service].format(**fields)
        texts[unit_name(service)] = _DAEMON.format(
            service=service, order=_ORDER.get(service, ""), body=body, **fields
        )
    return {name: _HEADER.format(unit=name) + text for name, text in texts.items()}


def _quoted(words: Sequence[str]) -> str:
    """Quote and join arguments according to systemd.syntax(7)."""
    for word in words:
        if re.search(r"""["'\\$\x00-\x1f]""", word):
            raise ProvisionError(
                f"cannot use {word!r} in a systemd unit. "
                "Choose a path without quotes, backslashes, $ or line breaks"
            )
    return " ".join(f'"{word}"' if " " in word else word for word in words).replace("%", "%%")
