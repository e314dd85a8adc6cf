"""How a client reaches the broker: what every adapter's `open_transport` takes."""

from dataclasses import dataclass, field
from pathlib import Path

from edgekube.transport.base import Message


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """What `open_transport` of every adapter takes. Times in seconds."""

    brokers: tuple[str, ...]
    """Brokers, tried in turn: `mqtts://host:port`, `mqtt://host:port` (no TLS), `memory://name`."""
    client_id: str
    """Unique among the broker's clients; a second connection of the same name ends the first."""
    ca_certificate: Path | None = None
    """CA certificate (PEM) that the broker's certificate must come from."""
    ca_data: str = ""
    """The same as text. Without either, the system's CAs count."""
    username: str = ""
    password: str = field(default="", repr=False)
    max_reconnect_seconds: float = 20.0
    """
    The longest wait between two connection attempts. Jitter multiplies it by up to 1.5, and the result must stay below
    the 40 seconds after which a restarted server marks a node and its pods as not ready.
    """
    certificate: Path | None = None
    key: Path | None = None
    will: Message | None = None
    """Sent whenever the connection ends, orderly or not."""
    keep_alive_seconds: int = 30
    """A silent connection is given up by the broker after one and a half of these."""
    silence_seconds: int = 20
    """A broker whose machine does not answer for so long is given up (TCP keepalive)."""
    check_dates: bool = True
    """Whether the dates of the broker's certificate count; a board may not know the time yet."""
