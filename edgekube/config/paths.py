"""Paths of all files: one data directory with `server/` and `agent/`."""

import logging
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import private_folder, replaceable_parent

log = logging.getLogger(__name__)

DEFAULT = Path("/var/lib/edgekube")
RUN = Path("/run/edgekube")
NODE_RUN = Path("/run/edgekube-node")
"""What an agent keeps until the next boot."""
SNAPSHOT_PATH = "/edgekube/v1/snapshot"
"""The URL path of the API server's route that answers with a snapshot."""
SNAPSHOT_KEY_PATH = "/edgekube/v1/snapshot-key"
"""The route that answers with the key of snapshots."""
SCHEDULED_SNAPSHOTS_PATH = "/edgekube/v1/scheduled-snapshots"
"""The route that lists (GET) and prunes (POST) a server's scheduled snapshots."""
SERVERS_PATH = "/edgekube/v1/servers"
"""The route that lists the servers' etcd members; below it `tokens`, `join` and `leave`."""
DASHBOARD_LINK_PATH = "/edgekube/v1/dashboard-link"
"""POST returns the code of a link to the server's web page."""
ENCRYPTION_PATH = "/edgekube/v1/secrets-encryption"
"""The route that tells of the encryption of Secrets (GET) and replaces its key (POST)."""


def close_to_others(*folders: Path) -> None:
    """Make folders that only their owner may enter, as Secrets are in them; raises OSError."""
    for folder in folders:
        private_folder(folder)
        if (parent := replaceable_parent(folder)) is not None:
            log.warning("%s may be replaced by other users: %s is theirs or open to them", folder, parent)


@dataclass(frozen=True, slots=True)
class ServerPaths:
    """The server's files below `root`."""

    root: Path

    @property
    def tls(self) -> Path:
        """Keys and certificates."""
        return self.root / "tls"

    @property
    def api_authority(self) -> Path:
        """The CA certificate of the API servers. Its hash identifies the cluster in join tokens."""
        return self.tls / "server-ca.crt"

    @property
    def store(self) -> Path:
        """The embedded store; absolute, since in its URL a relative path would begin at /."""
        return self.root.absolute() / "state.db"

    @property
    def etcd(self) -> Path:
        """The data of the server's etcd member."""
        return self.root / "etcd"

    @property
    def member(self) -> Path:
        """The server's place among several; a single one has no such file."""
        return self.root / "member.json"

    @property
    def snapshots(self) -> Path:
        """Scheduled snapshots."""
        return self.root / "snapshots"

    @property
    def remote_kubeconfig(self) -> Path:
        """The administrator's kubeconfig with the virtual IP, if there is one."""
        return self.root / "remote.kubeconfig"

    @property
    def encryption_config(self) -> Path:
        """The keys that Secrets are encrypted with in the store, as Kubernetes' EncryptionConfiguration."""
        return self.root / "encryption-config.json"

    @property
    def snapshot_key(self) -> Path:
        """The key that snapshots are encrypted with."""
        return self.root / "snapshot.key"

    @property
    def name(self) -> Path:
        """The cluster's name, which nodes' topics carry: it never changes."""
        return self.root / "cluster-name"

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig."""
        return self.root / "admin.kubeconfig"

    @property
    def merged_contexts(self) -> Path:
        """The list of users' kubeconfigs into which the administrator's kubeconfig was merged."""
        return self.root / "merged-contexts.json"

    @property
    def node_token(self) -> Path:
        """The join token for nodes that the first start makes."""
        return self.root / "node-token"

    @property
    def admin_token(self) -> Path:
        """The administrator's bearer token."""
        return self.root / "admin-token"

    @property
    def broker(self) -> Path:
        """Mosquitto's configuration and log."""
        return self.root / "mosquitto"


@dataclass(frozen=True, slots=True)
class AgentPaths:
    """The agent's files below `root`."""

    root: Path

    @property
    def broker_certificate(self) -> Path:
        """The node's certificate for brokers."""
        return self.root / "tls" / "broker-client.crt"

    @property
    def api_certificate(self) -> Path:
        """The node's certificate for API servers."""
        return self.root / "tls" / "apiserver-client.crt"

    @property
    def key(self) -> Path:
        """The board's key: its identity, in both certificates."""
        return self.root / "tls" / "node.key"

    @property
    def local_credentials(self) -> Path:
        """Key, certificate and CA certificate of the local API, and of its one user."""
        return self.root / "tls" / "local-api.pem"

    @property
    def key_serial(self) -> Path:
        """The serial number of the board that the key was made on."""
        return self.root / "tls" / "node.serial"

    @property
    def join_status(self) -> Path:
        """Why the board waits, and its short codes, while it does."""
        return self.root / "join-status.json"

    @property
    def broker_authority(self) -> Path:
        """The CA certificate of the brokers."""
        return self.root / "tls" / "broker-ca.crt"

    @property
    def api_authority(self) -> Path:
        """The CA certificate of the API servers."""
        return self.root / "tls" / "server-ca.crt"

    @property
    def membership(self) -> Path:
        """What joining told: brokers, cluster name, DNS."""
        return self.root / "membership.json"

    @property
    def clock(self) -> Path:
        """The last time known to be true."""
        return self.root / "clock"

    @property
    def desired_state(self) -> Path:
        """Desired state, as the hub sent it."""
        return self.root / "desired-state"

    @property
    def network(self) -> Path:
        """Pod addresses."""
        return self.root / "network"

    @property
    def podman(self) -> Path:
        """Podman's storage."""
        return self.root / "podman"
