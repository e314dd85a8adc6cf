"""The problems that an agent reports about its node."""

from dataclasses import replace

from edgekube.lib.problems.catalog.objects import EDIT_POOLS
from edgekube.lib.problems.entry import (
    DISK_COMMAND,
    DISK_REMEDY,
    LOCAL_STATUS,
    LOG_COMMAND,
    READ_LOG,
    REBOOT,
    Entry,
    Fix,
)

_FIREWALL = Entry(
    summary="has a firewall that blocks the cluster",
    remedy="Allow the traffic that edgekube marks as its own. To keep the rules after a reboot, also "
    "add them to the firewall's configuration, such as /etc/nftables.conf:",
    command="{command}",
    docs="network.md#a-firewall-blocks-pods",
    variants={
        "Firewalld": Fix("Allow the cluster's traffic in firewalld:", "{command}"),
        "Error": Fix(READ_LOG, LOG_COMMAND),
    },
)

ENTRIES = {
    "PoolAddressInUse": Entry(
        summary="has a load balancer address that another device uses",
        remedy="Move the pool to unused addresses outside your router's DHCP range:",
        command=EDIT_POOLS,
        docs="network.md#a-load-balancer-address-does-not-respond",
    ),
    "AppArmorProfileUnloaded": Entry(
        is_external=True,
        severity="Warning",
        summary="runs containers that AppArmor no longer confines",
        remedy="A container gets its profile back when it restarts. Restart the node's pods, or reboot it:",
        command=REBOOT,
        docs="nodes.md#the-container-runtime-does-not-work",
    ),
    "DiskNotMounted": Entry(
        is_external=True,
        summary="runs pods without one of its disks",
        remedy="If the disk is gone, remove it from /etc/fstab. Otherwise, connect it or start its file "
        "server. The containers restart by themselves after you mount it:",
        command="sudo mount --target {path}",
        docs="volumes.md#a-disk-is-not-mounted",
    ),
    "VolumeDiskLow": Entry(
        is_external=True,
        severity="Warning",
        summary="has little free space for a protected volume",
        remedy="Free some space on the volume's disk. In a disk image, deleted files keep their space until "
        "the next copy or backup has ended. An app that deletes its oldest files until there is room "
        "therefore deletes all of them, so give it a limit by size or age.",
        docs="nodes.md#a-disk-is-full",
    ),
    "VolumeRoleUnconfirmed": Entry(
        is_external=True,
        summary="has a volume that waits for the server or its standby",
        remedy="Bring back the server or the standby. If the app runs on no other node, start it here:",
        command="sudo edgekube volume force-start",
        docs="volumes.md#a-pod-waits-for-its-standby-after-a-boot",
    ),
    "VolumeDiverged": Entry(
        is_external=True,
        summary="has changes to a volume that the app no longer sees",
        remedy="Copy what you need from that path on the node. If it is a file, first run "
        "`sudo mount -o loop,ro,subvol=data PATH /mnt`, and unmount it afterward. Then delete it with "
        "`edgekube backup remove --prune PATH --node NODE`.",
        docs="volumes.md#a-node-has-set-data-aside",
    ),
    "NotConnected": Entry(
        summary="cannot exchange messages with the server",
        remedy="Check the server with `edgekube status`. To find other causes, read the log:",
        command=LOG_COMMAND,
        docs="nodes.md#a-node-cannot-reach-the-broker",
    ),
    "FailoverBlocked": Entry(
        is_external=True,
        summary="cannot switch to another server",
        remedy="Make sure that those servers run. Open that port in their firewalls, and in any router on "
        "the way to them.",
        docs="server.md#one-of-several-servers-fails",
    ),
    "ServerUnreachable": Entry(
        summary="is offline",
        remedy="Check the network and the server. To find other causes, read the log:",
        command=LOG_COMMAND,
        docs="nodes.md#a-node-is-offline",
    ),
    "RuntimeHandlerLost": Entry(
        summary="no longer has an OCI runtime that its pods use",
        remedy="Delete those pods, or install the runtime again. With podman, list all handlers on the node:",
        command="sudo edgekube config set runtime-handlers=HANDLER=PROGRAM",
        docs="pods.md#a-container-cannot-start",
    ),
    "RuntimeFailing": Entry(
        summary="has a failing container runtime",
        remedy="If it does not respond in time, it is blocked or overloaded. Stop other programs that use "
        "its storage, or reboot the node. To find other causes, read the log:",
        command=LOG_COMMAND,
        docs="nodes.md#the-container-runtime-does-not-work",
    ),
    "PodmanNotStarting": Entry(
        summary="cannot start podman",
        remedy="Fix the cause that the message names, for example by freeing disk space or by reinstalling "
        "podman. If podman's database is damaged, restart the node, which rebuilds it.",
        docs="nodes.md#the-container-runtime-does-not-work",
    ),
    "DnsFailing": Entry(
        summary="cannot resolve names for its pods",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "SshFailing": Entry(
        summary="cannot relay SSH connections",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="nodes.md#an-upgrade-was-rolled-back",
    ),
    "KubeletPortUnavailable": Entry(
        is_external=True,
        summary="cannot open the port for its metrics",
        remedy="Stop the program that uses the port, or run `sudo edgekube config set kubelet-port=PORT`. "
        "Show the program:",
        command="sudo ss -tlnp sport = :{port}",
        docs="nodes.md#a-port-is-in-use",
    ),
    "PodNetworkPending": Entry(
        summary="is waiting for its pod network",
        remedy="A node that is new or has lost its saved state needs the server first. Check the connection:",
        command=LOCAL_STATUS,
        docs="network.md#the-pod-network-cannot-be-set-up",
    ),
    "PodNetworkSetupFailed": Entry(
        summary="has no pod network",
        remedy="The agent keeps retrying. If the kernel was upgraded, reboot the node. Otherwise, check the "
        "kernel's features and the disk:",
        command=LOCAL_STATUS,
        docs="network.md#the-pod-network-cannot-be-set-up",
    ),
    "NetworkManagerInterferes": Entry(
        severity="Warning",
        summary="has a network manager that configures the interfaces of pods",
        remedy="Exclude the interfaces that start with ek from the network manager, and reboot the node. For "
        "dhcpcd, add `denyinterfaces ek*` at the top of /etc/dhcpcd.conf. For ConnMan, add `ek` to "
        "NetworkInterfaceBlacklist in /etc/connman/main.conf.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "RouteThroughPod": Entry(
        severity="Warning",
        summary="has a route through a pod, which cannot be a gateway",
        remedy="Delete the route with `ip route del`. To forward traffic for the node, as a VPN gateway "
        "does, run the pod with `hostNetwork: true`.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "PodRouteOverridden": Entry(
        summary="has a route or a routing rule that cuts off pods",
        remedy="Delete the route, or give the rule a priority above 90. If a VPN has added it, exclude the "
        "CIDRs of pods and Services from the VPN.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "MarkedPacketsDiverted": Entry(
        severity="Warning",
        summary="has a routing rule that keeps marked packets from reaching pods",
        remedy="Give the rule a priority above 90. It then still applies to all other destinations.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "ForwardingDisabled": Entry(
        severity="Warning",
        summary="has a network that is cut off from pods and Services",
        remedy="Remove the setting from /etc/sysctl.d or from the network manager, and enable forwarding:",
        command="sudo sysctl {key}=1",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "FirewallBlocksPods": _FIREWALL,
    "FirewallMayBlockPods": replace(
        _FIREWALL, severity="Warning", summary="has a firewall that may block the cluster"
    ),
    "TunnelFailing": Entry(
        summary="cannot reach other sites",
        remedy="Correct that error. The agent keeps trying while the tunnel is needed.",
        docs="network.md#pods-on-different-nodes-cannot-connect",
        variants={
            "NoResponse": Fix("If those nodes are online, check that no firewall filters WireGuard packets.")
        },
    ),
    "CredentialsLost": Entry(
        summary="has lost its credentials",
        remedy="The agent requests replacements from the server. Make sure that this node can reach it.",
        docs="nodes.md#a-nodes-files-are-damaged",
        variants={
            "Approve": Fix("Approve the node's request for new credentials on the server:", "{command}")
        },
    ),
    "CredentialsNotRestored": Entry(
        summary="cannot repair its credentials",
        remedy=DISK_REMEDY,
        command=DISK_COMMAND,
        docs="nodes.md#a-disk-is-not-writable",
    ),
    "ClusterIdentityLost": Entry(
        summary="has lost the identity of its cluster",
        remedy="Create a join token on the server with `sudo edgekube token add`, and pass it to "
        "`edgekube install` or `edgekube agent` with --token-file FILE.",
        docs="nodes.md#a-nodes-files-are-damaged",
    ),
    "DesiredStateLost": Entry(
        summary="has lost objects that the server has sent",
        remedy="Make sure that this node can reach the server, which sends the objects again.",
        docs="nodes.md#a-nodes-files-are-damaged",
    ),
    "DesiredStateNotSaved": Entry(
        summary="cannot save the objects that the server has sent",
        remedy=DISK_REMEDY,
        command=DISK_COMMAND,
        docs="nodes.md#a-disk-is-not-writable",
    ),
    "StaticPodUnreadable": Entry(
        is_external=True,
        summary="cannot read the manifest of a static pod",
        remedy="Copy the original file there again, or remove the pod:",
        command="{command}",
        docs="nodes.md#a-nodes-files-are-damaged",
    ),
    "ImageDecompressorMissing": Entry(
        is_external=True,
        summary="cannot decompress an image archive",
        remedy="The agent loads the archive soon after you install the program:",
        command="{command}",
        docs="pods.md#an-image-archive-cannot-be-loaded",
    ),
    "ImageArchiveDamaged": Entry(
        is_external=True,
        summary="has a damaged image archive",
        remedy="The node cannot restore its images. Copy the original file to the same folder under a new "
        "name, and then remove the damaged archive:",
        command="{command}",
        docs="pods.md#an-image-archive-cannot-be-loaded",
    ),
    "ImageStoreFailing": Entry(
        summary="cannot save or repair images",
        remedy="Free some space if the disk is full. Otherwise, restart the node and check its disk.",
        docs="nodes.md#a-disk-is-full",
        variants={
            "UnknownFormat": Fix("Install the podman package of Debian 12 or 13, and restart the node.")
        },
    ),
    "AgentProblem": Entry(
        summary="reports a problem that this server does not know",
        remedy="Show its remedy:",
        command=LOCAL_STATUS,
        docs="README.md",
    ),
    "StaticPodInvalid": Entry(
        is_external=True,
        summary="cannot run a static pod",
        remedy="Correct or delete that file on the node.",
        docs="server.md#an-object-has-no-effect",
    ),
    "RegistrySettingsInvalid": Entry(
        is_external=True,
        summary="has a mistake in its registries.yaml",
        remedy="Correct that file on the node. The agent needs no restart.",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "DnsSettingsInvalid": Entry(
        is_external=True,
        summary="ignores the settings of the cluster DNS",
        remedy="Correct the ConfigMap:",
        command="kubectl -n kube-system edit configmap edgekube-dns",
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "UpstreamDnsFailing": Entry(
        is_external=True,
        summary="cannot resolve names outside the cluster",
        remedy="Check that DNS server, or replace it in the node's /etc/resolv.conf or in the ConfigMap "
        "kube-system/edgekube-dns.",
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "ConnectionTableFull": Entry(
        severity="Warning",
        summary="is about to drop new connections",
        remedy="Raise the limit, and add the same setting to a file in /etc/sysctl.d:",
        command="sudo sysctl net.netfilter.nf_conntrack_max={limit}",
        docs="network.md#new-connections-are-dropped-under-load",
    ),
    "EndpointUnreachable": Entry(
        is_external=True,
        summary="cannot reach some pods of a Service",
        remedy="Run those pods without hostNetwork, or at their clients' site.",
        docs="network.md#pods-on-different-nodes-cannot-connect",
    ),
    "PortReserved": Entry(
        is_external=True,
        summary="does not forward a port",
        remedy="Choose another port in the Service, or another hostPort in the pod. List the Services:",
        command="kubectl get services -A",
        docs="network.md#a-service-does-not-respond",
    ),
    "PortShadowed": Entry(
        is_external=True,
        summary="uses the port of a Service or a pod for another program",
        remedy="Stop that program, or choose another port or an address pool. Show the program:",
        command="sudo ss -tulnp sport = :{port}",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "NodeAddressMissing": Entry(
        is_external=True,
        summary="does not have its configured address",
        remedy="Restore the address, or let the agent select one:",
        command="sudo edgekube config unset {key}",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "NetworkOverlapsCluster": Entry(
        is_external=True,
        summary="has a network that overlaps the addresses of pods or Services",
        remedy="Move that network to another subnet, or remove the interface.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "HealthCheckPortInUse": Entry(
        is_external=True,
        summary="cannot respond to the health checks of load balancers",
        remedy="Stop the program that uses the port. Show it:",
        command="sudo ss -tulnp sport = :{port}",
        docs="nodes.md#a-port-is-in-use",
    ),
    "PortNotPublished": Entry(
        is_external=True,
        summary="cannot publish a port on your computer",
        remedy="Show the program that uses the port:",
        command="sudo ss -tulnp sport = :{port}",
        docs="nodes.md#a-port-is-in-use",
    ),
    "BackupWaiting": Entry(
        severity="Warning",
        is_external=True,
        summary="has backups that wait for those of other claims",
        remedy="If this recurs, reduce the slow claims' data, or move them with `edgekube volume move`.",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "RestoreWaiting": Entry(
        severity="Warning",
        is_external=True,
        summary="has restores that wait for those of other claims",
        remedy="Let the running restores finish, or cancel one that is less urgent.",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "BackupStalled": Entry(
        is_external=True,
        summary="has a backup or a restore that makes no progress",
        remedy="Check the backup destination and the connection to it. To start again, restart the agent:",
        command="sudo systemctl restart edgekube-agent",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "CompanionFailing": Entry(
        is_external=True,
        summary="cannot pass requests on to apps",
        remedy="Fix the cause, and restart `edgekube ingress`. If you no longer use it, stop it and run:",
        command="sudo rm -f /run/edgekube-health/ingress-*",
        docs="README.md#an-error-keeps-repeating",
        variants={
            "port-publisher": Fix(
                "Read logs/port-publisher.log in the data directory, and restart the cluster."
            )
        },
    ),
}
