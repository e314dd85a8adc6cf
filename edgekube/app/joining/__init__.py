"""Joining a cluster: the board's side, the server's, and the tokens and messages between them."""
