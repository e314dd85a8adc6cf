"""Describes the records that keep a node's name reserved after its Node is deleted.

Pod templates, volumes, overrides and many other objects refer to a node by its name, and they outlive the
Node. A machine that gets the name inherits all of them, so only an administrator may assign it again.

Each record is a ConfigMap. It is written before the Node, so it does not depend on how the Node is deleted,
and every snapshot with the Node also has its record.
"""

NAMESPACE = "kube-system"
PREFIX = "node-name."
"""The name of a record is this prefix, followed by the name of the node."""
REQUEST = "request"
"""The ConfigMap key with the UID of the join request that last received the name."""
KEY = "key"
"""The ConfigMap key with the fingerprint of that request's public key."""
