"""The problems of servers, and of the list of problems itself."""

from edgekube.lib.problems.entry import (
    DISK_COMMAND,
    DISK_REMEDY,
    LOCAL_STATUS,
    LOG_COMMAND,
    READ_LOG,
    Entry,
    Fix,
)

_RESTORE = (
    "The newest intact snapshot is {snapshot}, taken at {created}. Restoring it loses all later changes to "
    "objects, and nodes that joined later must join again. The data in volumes is kept. To restore it, run:"
)
_EMPTY = (
    "With --empty, all objects are lost, all pods stop and every node must join again. The damaged database "
    "and the data in volumes are kept. To start again with an empty cluster, run:"
)
_NO_SNAPSHOT = Fix(
    "There is no intact snapshot in {snapshots}. If you saved a snapshot elsewhere, run the following "
    f"command with that file in place of --empty. {_EMPTY}",
    "{command}",
)
_COPY_KEYS = (
    "Copy the files from another server of this cluster or from a backup. If you saved a snapshot elsewhere, "
    "copy it to {snapshots}/snapshot-0-19700101T000000Z and its key to {key}. The server then takes only the "
    "lost files from it."
)

ENTRIES = {
    "ChecksPending": Entry(
        severity="Info",
        summary="has not been checked completely yet",
        remedy="This is normal shortly after a server has started. If it lasts, check that most servers run.",
        docs="server.md#the-list-of-problems-is-incomplete",
    ),
    "ChecksFailing": Entry(
        summary="cannot be checked completely",
        remedy="Other problems may be missing from this list. To find the cause, run this on each server:",
        command=LOCAL_STATUS,
        docs="server.md#the-list-of-problems-is-incomplete",
    ),
    "CheckTooExpensive": Entry(
        summary="takes too long to check",
        remedy="Some of its problems may be missing from this list. Delete objects with unusually many "
        "ports, mounts or rules, or split the namespace.",
        docs="server.md#the-list-of-problems-is-incomplete",
    ),
    "TooManyProblems": Entry(
        summary="has more problems than can be listed",
        remedy="Fix the listed problems, and the others appear.",
        docs="server.md#the-list-of-problems-is-incomplete",
    ),
    "ServerNotResponding": Entry(
        summary="does not respond",
        remedy="If you cannot, check its power and its network connection. Otherwise, find the cause:",
        command=LOCAL_STATUS,
        docs="server.md#one-of-several-servers-fails",
    ),
    "ServerUnhealthy": Entry(
        summary="is not a healthy member of the control plane",
        remedy="Run `sudo edgekube status` on that server. List the states of all servers:",
        command="edgekube admin etcd list",
        docs="server.md#one-of-several-servers-fails",
    ),
    "ServerAddressMissing": Entry(
        is_external=True,
        summary="does not have its configured address",
        remedy="Restore the address, or let the server follow the address of its machine:",
        command="sudo edgekube config unset {key}",
        variants={
            "Member": Fix(
                "Restore the address, for example with a reservation in your router. If all servers have "
                "moved to a new subnet, correct the settings advertise and virtual-ip, run one server once "
                "with --cluster-reset, and join the others to it again."
            )
        },
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "VirtualIpUnusable": Entry(
        summary="has a virtual IP at which clients cannot reach the servers",
        remedy="If another device has the address, give that device a different one. Otherwise, change the "
        "setting virtual-ip on each server to an unused address of the LAN.",
        docs="network.md#the-machine-conflicts-with-the-cluster",
    ),
    "VirtualIpBlocked": Entry(
        is_external=True,
        summary="cannot be reached at the virtual IP",
        remedy="Allow connections to that address in the firewall of each server. If you use the setting "
        "bind, it must include the address.",
        docs="server.md#one-of-several-servers-fails",
    ),
    "ServerPortBlocked": Entry(
        is_external=True,
        summary="cannot be reached by another server",
        remedy="Open those ports between all servers, in their firewalls and in any router between them.",
        docs="server.md#one-of-several-servers-fails",
    ),
    "ServerClockDiffers": Entry(
        severity="Warning",
        summary="has another time than the other servers",
        remedy="Give all servers a time source. Run this on each of them to see whether it has one:",
        command="timedatectl",
        docs="nodes.md#the-clock-is-wrong",
    ),
    "WritesWaitForServer": Entry(
        severity="Warning",
        summary="delays writes because another server is too slow",
        remedy=(
            "Check the load, the disk and the network of the other server, or stop the program that writes "
            "so much in that namespace. List the states of all servers:"
        ),
        command="sudo edgekube admin etcd list",
        docs="server.md#one-of-several-servers-fails",
    ),
    "ControllersStuck": Entry(
        summary="has controllers that make no progress",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="server.md#an-object-has-no-effect",
    ),
    "BrokerNotDelivering": Entry(
        summary="cannot exchange messages with nodes",
        remedy="Read the broker's log:",
        command="sudo tail -n 50 {path}",
        docs="server.md#the-broker-does-not-deliver-messages",
    ),
    "StoreNotWritable": Entry(
        summary="cannot write to its store",
        remedy=DISK_REMEDY,
        command=DISK_COMMAND,
        docs="server.md#the-server-cannot-write",
        variants={
            "Etcd": Fix(
                "Most servers must be running, and their disks must be writable. List their states:",
                "sudo edgekube admin etcd list",
            )
        },
    ),
    "StoreDamaged": Entry(
        summary="has a damaged store",
        remedy=_RESTORE,
        command="{command}",
        docs="server.md#the-database-is-damaged",
        variants={
            "NoSnapshot": _NO_SNAPSHOT,
            "Peers": Fix(
                "Start all other servers, so that this server can copy their data. If there is only one "
                "other server, run `edgekube server --cluster-reset` once on that server."
            ),
        },
    ),
    "RestoreInterrupted": Entry(
        summary="cannot complete an interrupted restore",
        remedy=_RESTORE,
        command="{command}",
        docs="server.md#the-database-is-damaged",
        variants={"NoSnapshot": _NO_SNAPSHOT},
    ),
    "ObjectQuarantined": Entry(
        summary="has damaged objects",
        remedy=_RESTORE,
        command="{command}",
        docs="server.md#an-object-is-quarantined",
        variants={"NoSnapshot": _NO_SNAPSHOT},
    ),
    "KeyLost": Entry(
        summary="has lost a key",
        remedy=_COPY_KEYS,
        docs="server.md#a-key-or-a-manifest-is-damaged",
        variants={
            "SnapshotKeyLost": Fix(
                f"{_COPY_KEYS} The snapshots on this server cannot be read, because their key is lost too. "
                "If you saved the output of `edgekube backup key`, run this command, paste the key, and "
                "press Enter and Ctrl+D:",
                "sudo install -m 600 /dev/stdin {key}",
            ),
            "Empty": Fix(f"{_COPY_KEYS} Otherwise, only an empty cluster can start. {_EMPTY}", "{command}"),
        },
    ),
    "EtcdFailing": Entry(
        summary="cannot run etcd",
        remedy="Correct the cause. The server keeps trying to start etcd.",
        docs="server.md#one-of-several-servers-fails",
        variants={"Hung": Fix(READ_LOG, LOG_COMMAND), "Disk": Fix(DISK_REMEDY, DISK_COMMAND)},
    ),
    "EtcdRejoining": Entry(
        summary="is waiting for the other servers",
        remedy="Start the other servers ({peers}). If most of them are permanently lost, restore a snapshot.",
        docs="server.md#one-of-several-servers-fails",
    ),
    "EtcdDiverged": Entry(
        summary="has other data than the other servers",
        remedy="Start all servers, so that the majority can replace the damaged data. If they all run and "
        "still differ, restore a snapshot.",
        docs="server.md#one-of-several-servers-fails",
    ),
    "SnapshotFailed": Entry(
        summary="cannot take a snapshot",
        remedy="The existing snapshots are kept. Fix any other problem of the store, and make sure that "
        "{snapshots} is writable and has free space. To try again now, run:",
        command="sudo edgekube backup add server --kubeconfig {kubeconfig}",
        docs="server.md#a-snapshot-fails",
        variants={
            "KeyLost": Fix(
                "If you saved the output of `edgekube backup key`, write it to {key}. Otherwise, the "
                "existing snapshots are lost. To create a new key, run:",
                "sudo edgekube backup new-key --data-dir {root} && sudo edgekube backup add server "
                "--kubeconfig {kubeconfig}",
            )
        },
    ),
    "SnapshotNotCopied": Entry(
        severity="Warning",
        is_external=True,
        summary="has no current snapshot on another node",
        remedy="If the server fails now, a node can take over only with older data, or not at all. Until you "
        "have fixed the cause, keep a snapshot on your own computer:",
        command="edgekube backup export cluster.snapshot",
        docs="server.md#a-snapshot-fails",
        variants={
            "TooLarge": Fix(
                "Delete large objects, and limit their namespace with the annotation "
                "edgekube.io/max-stored-bytes. Until the next copy, keep a snapshot on your own computer:",
                "edgekube backup export cluster.snapshot",
            )
        },
    ),
    "ServerReplaced": Entry(
        is_external=True,
        summary="was replaced by another server",
        remedy="Its data is outdated, so it runs neither the server nor pods. Copy the files that you still "
        "need from its volumes. Then uninstall edgekube, and add the board as a new node.",
        docs="server.md#the-server-was-replaced",
    ),
    "SnapshotDamaged": Entry(
        is_external=True,
        summary="has a damaged snapshot",
        remedy="The SD card may be failing, so also save a snapshot on another disk. To take a new snapshot "
        "if one is needed and delete the damaged ones, run:",
        command="sudo edgekube backup add server --kubeconfig {kubeconfig} && sudo edgekube backup remove "
        "{names} --yes --kubeconfig {kubeconfig}",
        docs="server.md#a-snapshot-fails",
    ),
    "AlertDeliveryFailed": Entry(
        is_external=True,
        summary="cannot be delivered",
        remedy=(
            "Check the server's connection to the service. If the URL is no longer valid, remove the alert "
            "and add it again. The server keeps trying. To try now, run:"
        ),
        command="edgekube alert test {name}",
        docs="server.md#alerts-are-not-delivered",
    ),
    "AppriseMissing": Entry(
        is_external=True,
        summary="cannot send alerts",
        remedy="Install Apprise:",
        command="sudo apt-get install -y apprise",
        docs="server.md#alerts-are-not-delivered",
    ),
    "ServerBackupFailed": Entry(
        is_external=True,
        summary="cannot take backups",
        remedy="The existing backups are kept. After you have fixed the cause, run:",
        command="sudo edgekube backup add",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "ServerBackupDamaged": Entry(
        is_external=True,
        summary="has a damaged backup",
        remedy="After you have repaired or replaced the backups, run:",
        command="sudo edgekube backup verify server",
        docs="volumes.md#a-backup-is-damaged",
    ),
    "BackupRemovalStuck": Entry(
        severity="Warning",
        is_external=True,
        summary="cannot free the space of removed backups",
        remedy="Let the server delete the files at the destination. It tries again every hour, or when "
        "you run:",
        command="edgekube backup add server",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "BackupsUnconfirmed": Entry(
        severity="Warning",
        is_external=True,
        summary="cannot confirm that the last backup of each volume still exists",
        remedy="Fix the cause. The server tries again every hour, or when you run:",
        command="edgekube backup add server",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "BackupSlotsBusy": Entry(
        severity="Warning",
        is_external=True,
        summary="delays backups while it works on those of other volumes",
        remedy="If this recurs, reduce the data of the slow volumes, or verify them at another time with "
        "`edgekube backup configure --verify-schedule`.",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "ServerBackupsLarge": Entry(
        severity="Warning",
        is_external=True,
        summary="has backups that leave less room for those of volumes",
        remedy="Volumes can lose their older backups early. Delete large objects, or raise the limit with "
        "`edgekube backup configure --max-size`.",
        docs="volumes.md#backups-or-unused-data-are-over-their-limit",
    ),
    "BackupsOverLimit": Entry(
        severity="Warning",
        is_external=True,
        summary="has backups that exceed their size limit",
        remedy="Raise the limit with `edgekube backup configure --max-size`, or delete old backups:",
        command="edgekube backup remove --prune --only backups",
        docs="volumes.md#backups-or-unused-data-are-over-their-limit",
    ),
    "ManifestDamaged": Entry(
        is_external=True,
        summary="has a damaged manifest",
        remedy="Its objects are unchanged. Copy the original file there again. To set this file aside, run:",
        command="sudo mv {path} {path}.damaged",
        docs="server.md#a-key-or-a-manifest-is-damaged",
    ),
    "PushedImageMissing": Entry(
        is_external=True,
        summary="lacks a pushed image",
        remedy="If no server has a copy, push the image again or delete its PushedImage. Otherwise, fix the "
        "error in the object's status. Show the copies:",
        command="edgekube image list -A -o yaml",
        docs="server.md#a-pushed-image-is-missing",
    ),
    "CertificateRotationStalled": Entry(
        is_external=True,
        summary="cannot finish a CA rotation",
        remedy="Start all servers, or remove lost ones with `edgekube admin etcd remove NAME`. The rotation "
        "then continues by itself. To show its state, run:",
        command="sudo edgekube admin certificate check",
        docs="server.md#a-ca-rotation-is-stalled",
    ),
    "ServerIsolated": Entry(
        summary="is cut off from the control plane",
        remedy="Check this server's network connection, disk and clock. List the states of all servers:",
        command="sudo edgekube admin etcd list",
        docs="server.md#one-of-several-servers-fails",
        variants={
            "NoMajority": Fix(
                "Start or reconnect the other servers. Only if most of them are permanently lost, stop "
                "this server and run `edgekube server --cluster-reset` once."
            )
        },
    ),
    "ManifestNotApplied": Entry(
        summary="cannot be applied",
        remedy="Correct the file on the server {server}. To ignore the file instead, run there:",
        command="sudo touch {path}.skip",
        docs="server.md#an-object-has-no-effect",
    ),
    "DiscoveryFailing": Entry(
        severity="Warning",
        summary="cannot be discovered by new nodes",
        remedy="Stop the program that uses the port. Show it:",
        command="sudo ss -tulnp sport = :{port}",
        docs="nodes.md#a-port-is-in-use",
    ),
    "DashboardBrokerFailing": Entry(
        is_external=True,
        summary="cannot run its MQTT broker for dashboards",
        remedy="Stop any other program that uses the port, and free disk space if necessary. Check both:",
        command="sudo ss -tlnp sport = :{port}; sudo df -h {path}",
        docs="server.md#mqtt-dashboards-get-no-data",
    ),
    "MqttFailing": Entry(
        is_external=True,
        summary="does not work",
        remedy="Start the broker, or correct its URL with `edgekube mqtt add`. If it is gone, run:",
        command="edgekube mqtt remove {name}",
        docs="server.md#mqtt-dashboards-get-no-data",
        variants={
            "Login": Fix(
                "Enter the right login, together with your other options:",
                "edgekube mqtt add {url} --name {name} --username USER",
            ),
            "Tls": Fix(
                "The broker's certificate must be valid for this address. Pass its CA, together with your"
                " other options:",
                "edgekube mqtt add {url} --name {name} --ca-file FILE",
            ),
            "Rights": Fix("In the broker's access control list, let this account read and write {topics}."),
            "Invalid": Fix("Remove it, and then add it again:", "edgekube mqtt remove {name}"),
        },
    ),
}
