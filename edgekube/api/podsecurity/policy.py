"""Reads the Pod Security policy of a Namespace from its labels, and checks pods against it."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from edgekube.api.podsecurity import baseline, restricted
from edgekube.api.podsecurity.checks import Check, Pod, Violation
from edgekube.lib.json_types import JsonMapping

PREFIX = "pod-security.kubernetes.io/"
LEVELS = ("privileged", "baseline", "restricted")
LATEST = "latest"
NEWEST = 37
"""The Kubernetes minor version that the version `latest` refers to."""
_VERSION = re.compile(r"v1\.(0|[1-9][0-9]{0,4})")

BASELINE: Sequence[tuple[str, int, Check]] = (
    ("appArmorProfile", 0, baseline.apparmor),
    ("capabilities", 0, baseline.capabilities),
    ("hostNamespaces", 0, baseline.host_namespaces),
    ("hostPathVolumes", 0, baseline.host_paths),
    ("hostPorts", 0, baseline.host_ports),
    ("hostProbesAndHostLifecycle", 34, baseline.probe_hosts),
    ("privileged", 0, baseline.privileged),
    ("procMount", 0, baseline.proc_mount),
    ("seLinuxOptions", 0, baseline.selinux),
    ("seccompProfile", 19, baseline.seccomp),
    ("sysctls", 0, baseline.sysctls),
    ("windowsHostProcess", 0, baseline.host_process),
)
"""The baseline checks.

Each entry has a name, the first minor version in which it applies, and the function.
"""
RESTRICTED: Sequence[tuple[str, int, Check, str]] = (
    ("allowPrivilegeEscalation", 8, restricted.escalation, ""),
    ("capabilities", 22, restricted.capabilities, "capabilities"),
    ("restrictedVolumes", 0, restricted.volumes, "hostPathVolumes"),
    ("runAsNonRoot", 0, restricted.run_as_non_root, ""),
    ("runAsUser", 23, restricted.run_as_user, ""),
    ("seccompProfile", 19, restricted.seccomp, "seccompProfile"),
)
"""The restricted checks.

Each entry has a name, the first minor version in which it applies, the function, and the name of the baseline
check that it replaces ("" for none).
"""


@dataclass(frozen=True, slots=True)
class Standard:
    """A Pod Security level and version, written `restricted:latest`."""

    level: str = "privileged"
    version: str = LATEST

    @property
    def minor(self) -> int:
        """The Kubernetes minor version whose Pod Security checks apply, such as 30 for v1.30."""
        match = _VERSION.fullmatch(self.version)
        return min(int(match[1]), NEWEST) if match else NEWEST

    def __str__(self) -> str:
        return f"{self.level}:{self.version}"


@dataclass(frozen=True, slots=True)
class Policy:
    """The Pod Security standards that a Namespace uses in the enforce, audit and warn modes."""

    enforce: Standard = Standard()
    audit: Standard = Standard()
    warn: Standard = Standard()

    @classmethod
    def of_level(cls, level: str) -> "Policy":
        """Return the policy that uses the latest version of one level in all modes."""
        return cls(Standard(level), Standard(level), Standard(level))

    @property
    def idle(self) -> bool:
        """Whether enforce, audit and warn all use the privileged level, so that no check applies."""
        return all(s.level == "privileged" for s in (self.enforce, self.audit, self.warn))


def policy_of(labels: Mapping[str, str], default: Policy = Policy()) -> Policy:
    """Return the Pod Security policy that the labels of a Namespace define.

    Each level and each version that has no label is taken from `default`. As in Kubernetes, an invalid level
    is `restricted` for enforce, and `privileged` for audit and warn. An invalid version is `latest`. Without
    a label for warn, a stricter enforce label also causes warnings.
    """
    if PREFIX not in "".join(labels):
        return default

    def read(mode: str, fallback: Standard, *, if_invalid: str) -> Standard:
        level = labels.get(PREFIX + mode, fallback.level)
        version = labels.get(f"{PREFIX}{mode}-version", fallback.version)
        return Standard(
            level if level in LEVELS else if_invalid, version if _VERSION.fullmatch(version) else LATEST
        )

    enforce = read("enforce", default.enforce, if_invalid="restricted")
    follows_enforce = (
        f"{PREFIX}warn" not in labels
        and labels.get(f"{PREFIX}enforce") in LEVELS
        and LEVELS.index(enforce.level) > LEVELS.index(default.warn.level)
    )
    return Policy(
        enforce,
        read("audit", default.audit, if_invalid="privileged"),
        read("warn", enforce if follows_enforce else default.warn, if_invalid="privileged"),
    )


def label_errors(labels: Mapping[str, str]) -> list[tuple[str, str, str]]:
    """Return the label, its value and an error message for each invalid Pod Security label."""
    found = []
    for mode in ("enforce", "audit", "warn"):
        level = labels.get(PREFIX + mode)
        version = labels.get(f"{PREFIX}{mode}-version")
        if level is not None and level not in LEVELS:
            found.append((PREFIX + mode, level, f"must be one of {', '.join(LEVELS)}"))
        if version is not None and version != LATEST and not _VERSION.fullmatch(version):
            found.append((f"{PREFIX}{mode}-version", version, 'must be "latest" or "v1.x"'))
    return found


def violations(standard: Standard, metadata: JsonMapping, spec: JsonMapping) -> list[Violation]:
    """Return the violations of a Pod Security standard by a pod or pod template.

    Args:
        metadata: The metadata of the pod or template.
        spec: Its PodSpec.
    """
    if standard.level == "privileged":
        return []
    pod = Pod(metadata=metadata, spec=spec, minor=standard.minor)
    hardened = [c for c in RESTRICTED if standard.level == "restricted" and pod.minor >= c[1]]
    covered = {replaced for *_, replaced in hardened}
    checks = [check for name, since, check in BASELINE if pod.minor >= since and name not in covered]
    checks += [check for _, _, check, _ in hardened]
    return [found for check in checks if (found := check(pod)) is not None]


def violation_message(standard: Standard, found: Sequence[Violation]) -> str:
    """Format violations as a message such as `violate PodSecurity "restricted:latest": ...`."""
    return f'violate PodSecurity "{standard}": {", ".join(map(str, found))}'
