"""
What binds a Node to the board that joined as it: the key that the board proved to have.

Both of a board's certificates carry its digest. They are good while a Node of that name and key exists.
"""

from collections.abc import Mapping

SIGNER = "edgekube.io/board"
"""Signer of the certificates API for boards: its approval makes the Node and both certificates."""
KEY_ANNOTATION = "edgekube.io/board-key"
"""Annotation of a Node: SHA-256 of the board's public key, hex."""
SERIAL_ANNOTATION = "edgekube.io/board-serial"
"""Annotation of a Node: the board's serial number, as the board says."""
TOKEN_ANNOTATION = "edgekube.io/board-token"  # noqa: S105 - a key
"""Annotation of a Node: ID of the join token that the board brought."""
ANNOTATIONS = frozenset({KEY_ANNOTATION, SERIAL_ANNOTATION, TOKEN_ANNOTATION})
"""Written when a board joins; not the node's to change."""
FIRMWARE_ANNOTATION = "edgekube.io/firmware"
"""Annotation of a Node: the version of the board's firmware."""
REBOOT_ANNOTATION = "edgekube.io/reboot"
"""Annotation of a Node: the board reboots if this is its boot id (status.nodeInfo.bootID)."""
PROBE_KEY_ANNOTATION = "edgekube.io/neighbour-key"
"""Annotation of a Node: the key of its probes for neighbours."""
PROBES_LABEL = "edgekube.io/neighbour-probes"
"""Label of a Node that answers those probes. Unlike an annotation it goes when the agent is downgraded."""
LINK_ANNOTATION = "edgekube.io/link"
"""Annotation of a Node: `intermittent` or `metered` say that its silence is no fault."""
LINK_KINDS = ("intermittent", "metered")

JOIN_USER = "system:edgekube-join"
"""Who creates boards' CertificateSigningRequests; the annotations of anybody else's prove nothing."""
# Annotations of these requests, besides key and serial number.
MODEL_ANNOTATION = "edgekube.io/board-model"
ADDRESS_ANNOTATION = "edgekube.io/join-address"
"""Where the request came from."""
NONCE_ANNOTATION = "edgekube.io/join-nonce"
"""The number that the server drew after the key had arrived, hex."""
CODE_ANNOTATION = "edgekube.io/join-code"
"""The short code that the board shows, too."""
NAME_ANNOTATION = "edgekube.io/join-name"
"""The Node that the board becomes when it is approved."""
REASON_ANNOTATION = "edgekube.io/join-reason"
MESSAGE_ANNOTATION = "edgekube.io/join-message"
"""Why the request waits for a person."""
NEEDS_PIN_ANNOTATION = "edgekube.io/join-needs-pin"
"""Set if the board sees several clusters, and joins the one that knows its PIN."""
PIN_PROOF_ANNOTATION = "edgekube.io/join-pin-proof"
"""Set by the approver: shows the board that the approver knows its PIN."""
CHOSEN_NAME_ANNOTATION = "edgekube.io/join-chosen-name"
"""Set by the approver: the Node that the board becomes instead."""
REPLACES_ANNOTATION = "edgekube.io/join-replaces"
"""Key of the board whose Node this one takes over when it is approved."""


def board_identity(annotations: Mapping[str, str]) -> str:
    """Return what a Node's certificates carry (32 hex digits); "" when no board joined as it."""
    return annotations.get(KEY_ANNOTATION, "")[:32]
