"""Keeps the data of a protected volume in a disk image, whose snapshots are the source of copies and backups.

Read `base` first, which describes the layout of an image. `btrfs` implements it. `capture` takes snapshots of
all volumes of a pod at one moment, `conversion` moves a plain directory into an image, and `maintenance`
detects damage and frees space. The decision record 0011 explains the choice of Btrfs.
"""
