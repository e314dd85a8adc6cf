"""What the APIs of Docker and podman have in common: errors, upgraded connections, framed output."""
