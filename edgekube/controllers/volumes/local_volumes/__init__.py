"""Decides which nodes hold the data of each local-path volume, and records that in its LocalVolume."""
