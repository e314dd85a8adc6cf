"""Explains in a board's log that its Node was deleted: the broker sends no more than a TLS alert."""

import logging
from pathlib import Path

ALERT = "CERTIFICATE_REVOKED"


class RemovalNotice(logging.Filter):
    """Adds the explanation to the MQTT client's messages."""

    def __init__(self, membership: Path) -> None:
        super().__init__()
        self._text = (
            f"the broker refuses this board: its Node was deleted, or given to another board. To join again: rm {membership}, "
            "and restart the agent"
        )

    def filter(self, record: logging.LogRecord) -> bool:
        """Replace the message, and let every record pass."""
        if ALERT in record.getMessage():
            record.msg = self._text
            record.args = ()
        return True
