"""Explain in the agent's log that the node's Node object was deleted.

Otherwise, the only sign would be the MQTT broker's TLS alert about a revoked certificate.
"""

import logging
from pathlib import Path

from edgekube.config.membership import forget_command

ALERT = "CERTIFICATE_REVOKED"


class RemovalNotice(logging.Filter):
    """A log filter that replaces the MQTT client's revoked-certificate error with an explanation."""

    def __init__(self, membership: Path) -> None:
        super().__init__()
        self._text = (
            "the MQTT broker refuses this board because its Node object was deleted or now "
            f"belongs to another board. To join again, run `{forget_command(membership)}` and "
            "restart the agent"
        )

    def filter(self, record: logging.LogRecord) -> bool:
        """Replace the text of a log record about a revoked certificate with an explanation.

        Always return True, so that no log record is dropped.
        """
        if ALERT in record.getMessage():
            record.msg = self._text
            record.args = ()
        return True
