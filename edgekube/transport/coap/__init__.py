"""Finding a server on the LAN and applying to it, by CoAP (RFC 7252). Nothing here is secret or authenticated."""
