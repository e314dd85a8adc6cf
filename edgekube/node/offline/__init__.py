"""What a node does by itself while it is cut off from its server."""
