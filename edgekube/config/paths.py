"""Define the paths of the server's and the agent's files, and of edgekube's own API routes.

All persistent files are in one data directory, which has the subdirectories `server/` and `agent/`.
"""

import logging
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import private_folder, replaceable_parent

log = logging.getLogger(__name__)

DEFAULT = Path("/var/lib/edgekube")
RUN = Path("/run/edgekube")
DISK_IMAGE_MOUNTS = Path("/run/edgekube-node/disk-images")
NODE_RUN = Path("/run/edgekube-node")
"""The directory for agent files that are kept only until the next boot."""
LABS = Path("/var/lib/edgekube-lab")
"""The directory that contains each lab's directory, or a symbolic link to it."""
LAB_STATE = "lab.json"
"""The name of a lab's state file, which is beside the data directories of its machines."""
INSTALLED_TOKEN = Path("/etc/edgekube/token")
"""The copy of a join token that `edgekube install` makes. Its secret is erased after joining."""
HELD_IMAGES_SUFFIX = ".before-restore"
SERVERS_PATH = "/edgekube/v1/servers"
"""The API route that lists the servers' etcd members. Its subpaths are `tokens`, `join` and `leave`."""
DASHBOARD_LINK_PATH = "/edgekube/v1/dashboard-link"
"""The API route that creates (POST) the code for a link to the server's web dashboard."""
CLUSTER_NAME_PATH = "/edgekube/v1/cluster-name"
"""The API route that returns the name of the cluster. A kubeconfig can call the cluster by any name."""
CERTIFICATES_PATH = "/edgekube/v1/certificates"
"""The API route that lists the servers' certificates. Its subpaths are `rotate`, `rotate-ca` and `finish`."""
ENCRYPTION_PATH = "/edgekube/v1/secrets-encryption"
"""The API route that reports the status of Secret encryption (GET) and rotates its key (POST)."""


def create_private_directories(*folders: Path) -> None:
    """Create directories that only their owner can access, because they will contain Secrets.

    Log a warning if another user owns or can write to a parent directory, because that user could replace the
    private directory.

    Raises:
        OSError: A directory cannot be created or made private.
    """
    for folder in folders:
        private_folder(folder)
        if (parent := replaceable_parent(folder)) is not None:
            log.warning(
                "%s may be replaced by other users, because they own or can write to %s", folder, parent
            )


@dataclass(frozen=True, slots=True)
class ServerPaths:
    """The paths of the server's files under the directory `root`."""

    root: Path

    @property
    def tls(self) -> Path:
        """The directory that holds the server's TLS keys and certificates."""
        return self.root / "tls"

    @property
    def api_authority(self) -> Path:
        """The CA certificate of the API servers. Its hash identifies the cluster in join tokens."""
        return self.tls / "server-ca.crt"

    def trusted(self, authority: str) -> Path:
        """Return the file with the accepted certificates of one CA, such as "client".

        It holds one certificate, or two during a CA rotation.
        """
        return self.tls / f"{authority}-trust.crt"

    @property
    def store(self) -> Path:
        """The path of the SQLite database that holds the cluster's data.

        The path is absolute because it becomes part of the database URL, which cannot be relative.
        """
        return self.root.absolute() / "state.db"

    @property
    def etcd(self) -> Path:
        """The data directory of the server's etcd member."""
        return self.root / "etcd"

    @property
    def member(self) -> Path:
        """The file that records this server's etcd membership. A standalone server does not have it."""
        return self.root / "member.json"

    @property
    def address(self) -> Path:
        """The file with the address that the server has selected, whose LAN it prefers after a restart."""
        return self.root / "address"

    @property
    def join_attempt(self) -> Path:
        """The secret with which a server repeats its request to join. It is erased after joining."""
        return self.root / "join-attempt"

    @property
    def snapshots(self) -> Path:
        """The directory for scheduled snapshots of the cluster's data."""
        return self.root / "snapshots"

    @property
    def history(self) -> Path:
        """The file with the past metrics and interruptions of the nodes, which dashboards show."""
        return self.root / "history"

    @property
    def images(self) -> Path:
        """The directory for the images that users have pushed to the cluster."""
        return self.root / "images"

    @property
    def held_images(self) -> Path:
        """The file that lists the images to keep after a restore. If it is empty, all of them are kept."""
        return self.images.with_suffix(HELD_IMAGES_SUFFIX)

    @property
    def remote_kubeconfig(self) -> Path:
        """The administrator's kubeconfig that connects to the control plane's virtual IP address.

        The file exists only if the cluster has such an address.
        """
        return self.root / "remote.kubeconfig"

    @property
    def encryption_config(self) -> Path:
        """The Kubernetes EncryptionConfiguration with the keys that encrypt Secrets in the store."""
        return self.root / "encryption-config.json"

    @property
    def backup_key(self) -> Path:
        """The file that holds the encryption key for snapshots of the cluster's data."""
        return self.root / "backup.key"

    @property
    def key_export(self) -> Path:
        """The file with the hash of the backup key that an administrator last requested."""
        return self.root / "backup-key-exported"

    @property
    def successor(self) -> Path:
        """The file that names the node that has replaced this server. It keeps the server from starting."""
        return self.root / "replaced-by"

    @property
    def name(self) -> Path:
        """The file that holds the cluster name. MQTT topics contain the name, so it never changes."""
        return self.root / "cluster-name"

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig."""
        return self.root / "admin.kubeconfig"

    @property
    def ports(self) -> Path:
        """The file that lists the server's ports, so that the agent on this machine does not forward them."""
        return self.root / "ports"

    @property
    def merged_contexts(self) -> Path:
        """The file that lists the kubeconfig files to which the administrator's context was added."""
        return self.root / "merged-contexts.json"

    @property
    def node_token(self) -> Path:
        """The join token for nodes, which the server creates at its first start."""
        return self.root / "node-token"

    @property
    def admin_token(self) -> Path:
        """The administrator's bearer token."""
        return self.root / "admin-token"

    @property
    def broker(self) -> Path:
        """The directory for the configuration and log of the MQTT broker (Mosquitto)."""
        return self.root / "mosquitto"

    @property
    def traces_of_use(self) -> tuple[Path, ...]:
        """The files that show that the server has had a store, because they are created after it.

        Keys are not among them. They are created first, so an interrupted first start leaves only keys.
        """
        return (self.broker / "boards.json", self.broker / "acl", *self.snapshots.glob("snapshot-*"))


@dataclass(frozen=True, slots=True)
class AgentPaths:
    """The paths of the agent's files under the directory `root`."""

    root: Path

    @property
    def broker_certificate(self) -> Path:
        """The node's client certificate for MQTT brokers."""
        return self.root / "tls" / "broker-client.crt"

    @property
    def api_certificate(self) -> Path:
        """The node's client certificate for API servers."""
        return self.root / "tls" / "apiserver-client.crt"

    @property
    def key(self) -> Path:
        """The node's private key. It is the node's identity, and both client certificates use it."""
        return self.root / "tls" / "node.key"

    def pending_key(self, serial: str) -> Path:
        """Return the file that holds a board's new key until the cluster has accepted it."""
        import hashlib  # noqa: PLC0415 - loads OpenSSL, which most users of this module do not need

        return self.key.with_name(f"applicant-{hashlib.sha256(serial.encode()).hexdigest()[:16]}.key")

    @property
    def next_key(self) -> Path:
        """The key with which the agent on a server's machine replaces its own key after a CA rotation."""
        return self.root / "tls" / "next.key"

    @property
    def local_server(self) -> ServerPaths:
        """The paths of the server on the same machine. They do not exist if the machine has no server."""
        return ServerPaths(self.root.absolute().parent / "server")

    @property
    def local_credentials(self) -> Path:
        """The PEM file with the TLS credentials for the Kubernetes API that the agent serves on its node.

        That API lets root inspect the node's own pods without contacting a server. The file holds a key, a
        certificate and a CA certificate, which both ends of the connection use.
        """
        return self.root / "tls" / "local-api.pem"

    @property
    def key_serial(self) -> Path:
        """The file with the serial number of the machine that created the node's private key."""
        return self.root / "tls" / "node.serial"

    @property
    def join_status(self) -> Path:
        """The file that reports why the node is still waiting to join the cluster.

        It also holds the verification codes that identify the node's pending join request.
        """
        return self.root / "join-status.json"

    @property
    def broker_authority(self) -> Path:
        """The CA certificate of the MQTT brokers."""
        return self.root / "tls" / "broker-ca.crt"

    @property
    def api_authority(self) -> Path:
        """The CA certificate of the API servers."""
        return self.root / "tls" / "server-ca.crt"

    @property
    def membership(self) -> Path:
        """The file with the settings that the node received when it joined the cluster.

        They include the MQTT broker URLs, the cluster name and the DNS address.
        """
        return self.root / "membership.json"

    @property
    def server_snapshot(self) -> Path:
        """The encrypted snapshot with which this node can replace the server. Few nodes have one."""
        return self.root / "server.snapshot"

    @property
    def clock(self) -> Path:
        """The file that records the most recent time at which the node's clock was known to be right."""
        return self.root / "clock"

    @property
    def desired_state(self) -> Path:
        """The node's on-disk copy of the desired state that it received from the server."""
        return self.root / "desired-state"

    @property
    def network(self) -> Path:
        """The directory that records the IP addresses allocated to pods."""
        return self.root / "network"

    @property
    def used_ports(self) -> Path:
        """The directory that records the ports that the machine's other programs have used."""
        return self.root / "used-ports"

    @property
    def podman(self) -> Path:
        """Podman's storage directory."""
        return self.root / "podman"
