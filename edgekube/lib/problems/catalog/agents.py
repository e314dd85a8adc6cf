"""The problems that an agent reports about its node."""

from edgekube.lib.problems.catalog.objects import EDIT_POOLS
from edgekube.lib.problems.entry import (
    DISK_COMMAND,
    DISK_REMEDY,
    LOCAL_STATUS,
    LOG_COMMAND,
    READ_LOG,
    Entry,
    Fix,
)

ENTRIES = {
    "PoolOutsideSubnet": Entry(
        summary="has a load balancer address outside the LAN",
        remedy="Unless your router has a route to the pool, move the pool to unused addresses of the subnet:",
        command=EDIT_POOLS,
        docs="network.md#a-load-balancer-address-does-not-respond",
    ),
    "PoolAddressInUse": Entry(
        summary="has a load balancer address that another device uses",
        remedy="Move the pool to unused addresses outside your router's DHCP range:",
        command=EDIT_POOLS,
        docs="network.md#a-load-balancer-address-does-not-respond",
    ),
    "NotConnected": Entry(
        summary="cannot exchange messages with the server",
        remedy="Check the server with `edgekube status`. To find other causes, read the log:",
        command=LOG_COMMAND,
        docs="nodes.md#a-node-cannot-reach-the-broker",
    ),
    "ServerUnreachable": Entry(
        summary="is offline",
        remedy="Check the network and the server. To find other causes, read the log:",
        command=LOG_COMMAND,
        docs="nodes.md#a-node-is-offline",
    ),
    "RuntimeFailing": Entry(
        summary="has a failing container runtime",
        remedy=READ_LOG,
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
    "KubeletPortUnavailable": Entry(
        summary="cannot open the port for its metrics",
        remedy="Stop the program that uses the port, or start the agent with another --kubelet-port. Show "
        "the program:",
        command="sudo ss -tlnp sport = :{port}",
        docs="installation.md#a-port-is-in-use",
    ),
    "PodNetworkSetupFailed": Entry(
        summary="has no pod network",
        remedy="The agent keeps retrying. If the kernel was upgraded, reboot the node. Otherwise, check the "
        "kernel's features and the disk:",
        command=LOCAL_STATUS,
        docs="network.md#the-pod-network-cannot-be-set-up",
    ),
    "FirewallBlocksPods": Entry(
        summary="has a firewall that blocks the cluster",
        remedy="Allow the traffic that edgekube marks as its own. To keep the rules after a reboot, also "
        "add them to the firewall's configuration, such as /etc/nftables.conf. Add them now:",
        command="{command}",
        docs="network.md#a-firewall-blocks-pods",
        variants={
            "Firewalld": Fix("Allow the cluster's traffic in firewalld:", "{command}"),
            "Error": Fix(READ_LOG, LOG_COMMAND),
        },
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
        summary="cannot read the manifest of a static pod",
        remedy="Copy the original file there again, or remove the pod:",
        command="{command}",
        docs="nodes.md#a-nodes-files-are-damaged",
    ),
    "ImageDecompressorMissing": Entry(
        summary="cannot decompress an image archive",
        remedy="The agent loads the archive soon after you install the program:",
        command="{command}",
        docs="pods.md#an-image-archive-cannot-be-loaded",
    ),
    "ImageArchiveDamaged": Entry(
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
}
