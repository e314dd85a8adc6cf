"""WireGuard between boards of different sites, end to end, through a relay on the server (docs/sites.md)."""
