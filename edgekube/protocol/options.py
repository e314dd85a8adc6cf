"""Defines the settings with which a client connects to an MQTT broker."""

from dataclasses import dataclass, field
from pathlib import Path

from edgekube.protocol.base import Message


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """The settings for connecting to an MQTT broker, which all transport implementations accept."""

    brokers: tuple[str, ...]
    """The broker URLs, which are tried in order: `mqtts://host:port`, `mqtt://host:port` (no TLS) or
    `memory://name`.
    """
    client_id: str
    """The MQTT client ID, which must be unique. A second connection with the same ID closes the first."""
    ca_certificate: Path | None = None
    """The PEM file of the CA that must have signed the broker's certificate."""
    ca_data: str = ""
    """The CA certificate as PEM text.

    If neither this nor `ca_certificate` is set, the system's CAs are trusted.
    """
    username: str = ""
    password: str = field(default="", repr=False)
    max_reconnect_seconds: float = 20.0
    """The longest wait between two connection attempts.

    Jitter multiplies it by up to 1.5, and the result must stay below the 40 seconds after which a restarted
    server marks a node and its pods as not ready.
    """
    certificate: Path | None = None
    key: Path | None = None
    will: Message | None = None
    """The MQTT will message. It is published whenever the connection ends, even after a clean disconnect."""
    keep_alive_seconds: int = 30
    """The MQTT keep-alive interval. The broker closes a connection that is idle for 1.5 intervals."""
    silence_seconds: int = 20
    """The time after which TCP keep-alive closes the connection if the broker's machine does not respond."""
    shown_as: str = ""
    """The URL for log messages, if `brokers` has only a local port that is forwarded to it."""
    check_dates: bool = True
    """Whether to check the validity period of the broker's certificate. A board may not know the time yet."""
