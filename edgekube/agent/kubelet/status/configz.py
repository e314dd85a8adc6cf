"""Builds the kubelet's `/configz` response, which shows the settings as a KubeletConfiguration.

Fields that have no equivalent in edgekube are omitted. This module does no I/O.
"""

from decimal import Decimal

import msgspec

from edgekube.api.helpers.pod_resources import text
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.formats.duration import format_duration


def configz(config: KubeletConfig) -> bytes:
    """Return the body of the `/configz` response as JSON."""
    eviction = config.eviction
    images = config.image_gc
    settings = {
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "staticPodPath": str(config.manifests_dir),
        "podLogsDir": str(config.pod_logs_dir or ""),
        "port": config.port,
        "clusterDomain": config.cluster_domain,
        "clusterDNS": config.cluster_dns,
        "resolvConf": str(config.resolv_conf),
        "cgroupRoot": config.cgroup_root,
        "maxPods": config.max_pods,
        "podPidsLimit": config.pod_max_pids,
        "seccompDefault": config.seccomp_default,
        "kubeReserved": config.kube_reserved,
        "systemReserved": config.system_reserved,
        "evictionHard": eviction.hard,
        "evictionSoft": eviction.soft,
        "evictionSoftGracePeriod": {
            name: format_duration(grace) for name, grace in eviction.soft_grace.items()
        },
        "evictionMinimumReclaim": eviction.minimum_reclaim,
        "evictionPressureTransitionPeriod": format_duration(eviction.transition),
        "evictionMaxPodGracePeriod": int(eviction.max_pod_grace),
        "imageGCHighThresholdPercent": images.high,
        "imageGCLowThresholdPercent": images.low,
        "imageMinimumGCAge": format_duration(images.min_age),
        "imageMaximumGCAge": format_duration(images.max_age),
        "containerLogMaxSize": text(Decimal(config.log_max_bytes), "Mi"),
        "containerLogMaxFiles": config.log_max_files,
        "containerLogMonitorInterval": format_duration(config.log_period),
        "allowedUnsafeSysctls": config.unsafe_sysctls,
        "registerWithTaints": [
            core_v1.Taint(key=key, value=value, effect=effect) for key, value, effect in config.taints
        ],
    }
    return msgspec.json.encode({"kubeletconfig": settings})
