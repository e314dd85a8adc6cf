"""The check of a board."""
