"""Annotations and labels that tie a Node object to the physical board that registered it.

When a board joins the cluster, it proves that it has its private key and receives two certificates. Both
certificates contain the first 32 hexadecimal digits of the SHA-256 hash of the board's public key. They are
valid only while a Node exists that has the same name and the same key hash.
"""

from collections.abc import Mapping

SIGNER = "edgekube.io/board"
"""The signer name in the CertificateSigningRequests of joining boards.

Approving such a request creates the Node and issues both certificates.
"""
AUTHORITY_ANNOTATION = "edgekube.io/authority"
"""The hash of the server CA that a node trusts. It shows whether the node has followed a CA rotation."""
KEY_ANNOTATION = "edgekube.io/node-key"
"""The Node annotation with the SHA-256 digest of the board's public key, in hexadecimal."""
SERIAL_ANNOTATION = "edgekube.io/board-serial"
"""The Node annotation with the serial number that the board reported."""
TOKEN_ANNOTATION = "edgekube.io/node-token"  # noqa: S105 - an annotation key
"""The Node annotation with the ID of the join token that the board used."""
EXPIRY_ANNOTATION = "edgekube.io/certificate-expiry"
"""The Node annotation with the time at which the node's newest certificates expire, in RFC 3339 format."""
ANNOTATIONS = frozenset({KEY_ANNOTATION, SERIAL_ANNOTATION, TOKEN_ANNOTATION, EXPIRY_ANNOTATION})
"""The annotations that are set when a board joins. The node is not allowed to change them."""
VERSION_ANNOTATION = "edgekube.io/version"
"""The Node annotation with the version of edgekube that the agent runs."""
SUBNETS_ANNOTATION = "edgekube.io/subnets"
"""The Node annotation with the subnets of the node's connected LAN interfaces, separated by commas."""
ROUTERS_ANNOTATION = "edgekube.io/routers"
"""The Node annotation with the addresses of the default routers in those subnets, separated by commas."""
MAX_SUBNETS = 32
FIRMWARE_ANNOTATION = "edgekube.io/firmware"
"""The Node annotation with the version of the board's firmware."""
REBOOT_ANNOTATION = "edgekube.io/reboot"
"""The Node annotation that requests a reboot.

The board reboots if the value equals its current boot ID (`status.nodeInfo.bootID`).
"""
REBOOT_TIME_ANNOTATION = "edgekube.io/reboot-request-time"
"""The Node annotation with the Unix time of the reboot request. A new value repeats a failed request."""
REBOOT_FAILURE_ANNOTATION = "edgekube.io/reboot-failure"
"""The Node annotation in which the agent reports its last failed reboot, as `REQUEST_TIME MESSAGE`.

The server does not trust the RebootFailed event, because every user who may create Events can forge it.
"""
MQTT_COMMAND_ANNOTATIONS: Mapping[str, str] = {
    command: f"edgekube.io/mqtt-{command}-time" for command in ("cordon", "reboot", "restart")
}
"""The annotation of a Node or workload that has the Unix time of its last MQTT command, by command."""
MQTT_PENDING_ANNOTATION = "edgekube.io/mqtt-pending"
"""The annotation of a Node or workload with the last MQTT command, until its final result has been sent."""
PROBE_KEY_ANNOTATION = "edgekube.io/neighbor-key"
"""The Node annotation with the key for the probes that nodes send to their neighbors."""
PROBES_LABEL = "edgekube.io/neighbor-probes"
"""The label of a Node that answers neighbor probes.

Unlike an annotation, the label is removed when the agent is downgraded.
"""
SNAPSHOT_HOLDER_LABEL = "edgekube.io/accepts-snapshots"
"""The label of a Node whose agent can store the server's snapshot."""
EXTERNAL_RUNTIME_LABEL = "edgekube.io/external-runtime"
"""The label of a Node whose agent does not start its own podman. The value is `docker` or `podman`."""
WEBSOCKET_LABEL = "edgekube.io/websocket"
"""The label of a Node whose agent connects through a reverse proxy, with `--server wss://...`."""
CONNECTION_ANNOTATION = "edgekube.io/connection"
"""The Node annotation that describes the node's connection.

With the value `intermittent`, being offline is not treated as a failure.
"""
INTERMITTENT = "intermittent"
LINK_KINDS = (INTERMITTENT, "metered")

JOIN_USER = "system:edgekube-join"
"""The user that creates the CertificateSigningRequests of joining boards.

The annotations on requests from any other user must not be trusted.
"""
# A join request has the following annotations in addition to the key and the serial number.
MODEL_ANNOTATION = "edgekube.io/board-model"
ADDRESS_ANNOTATION = "edgekube.io/join-address"
"""The network address from which the join request came."""
NONCE_ANNOTATION = "edgekube.io/join-nonce"
"""The random number that the server chose after it received the board's key, in hexadecimal."""
CODE_ANNOTATION = "edgekube.io/join-code"
"""The short code that the board also displays."""
NAME_ANNOTATION = "edgekube.io/join-name"
"""The name of the Node that is created when the request is approved."""
REASON_ANNOTATION = "edgekube.io/join-reason"
"""The machine-readable reason why the request requires manual approval."""
MESSAGE_ANNOTATION = "edgekube.io/join-message"
"""The message that explains why the request requires manual approval."""
EXISTING_NODE_ANNOTATION = "edgekube.io/join-existing-node"
"""The Node that already has the board's name or serial number, or an empty string."""
LOCAL_ANNOTATION = "edgekube.io/join-local"
"""Present if the server found the request's key in the files of the agent on its own machine."""
NEEDS_PIN_ANNOTATION = "edgekube.io/join-needs-pin"
"""Present if the board found several clusters. It joins the cluster that proves it has the board's PIN."""
PIN_PROOF_ANNOTATION = "edgekube.io/join-pin-proof"
"""The approver sets this annotation to prove to the board that the approver has its PIN."""
CHOSEN_NAME_ANNOTATION = "edgekube.io/join-chosen-name"
"""The approver sets this annotation to give the Node a different name."""
REPLACES_ANNOTATION = "edgekube.io/join-replaces"
"""The approver sets this annotation to the key of the board whose Node the joining board takes over."""


def board_identity(annotations: Mapping[str, str]) -> str:
    """Return the ID of the board that joined as a Node, as it appears in the node's certificates.

    Returns:
        The first 32 hexadecimal digits of the hash of the board's public key, or "" if no board has joined as
        this Node.
    """
    return annotations.get(KEY_ANNOTATION, "")[:32]


def reboot_request(boot_id: str, *, now: float) -> dict[str, str]:
    """Return the Node annotations that request a reboot, given the current boot ID and Unix time."""
    return {REBOOT_ANNOTATION: boot_id, REBOOT_TIME_ANNOTATION: f"{now:.3f}"}
