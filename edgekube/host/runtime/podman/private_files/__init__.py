"""Contains all code that reads or changes the private files of podman, conmon and containers/storage.

Any release can change these files, so each use has a rule for an unknown format. Read `paths` first. The
private files of crun and runc are not used. A directory that podman's API reports does not count as private.

Security corrections fail closed:

- A new container's `config.json` and `pidfile` (`oci_runtime`). The container does not start unless the
  kernel shows that it has no ambient or inheritable capabilities, and no volume over / or /proc.
- `config.json` for exec, probes and hooks (`bundles`). The command does not run. Podman's API is no fallback,
  because its exec can give a command more privileges than the container has.
- A container's `userdata` directory (`handlers`). A container with a RuntimeClass does not start.
- Podman's `seccomp.json` (`seccomp`). Containers with the profile RuntimeDefault do not start.
- The diff IDs in `layers.json` (`image_layers`). Pulls fail.

Repairs do not change what they do not recognize:

- `layers.json`, `images.json`, `containers.json`, their locks and the images' metadata (`index`). Images are
  neither saved nor repaired, so pulls fail and `keeper` reports ImageStoreFailing.
- Each layer's `diff`, `link`, `lower` and short link (`image_store`). The result is the same, and the cleanup
  at boot skips a directory with unknown contents. An unknown name in a single saved layer counts as damage.
- `overlay-true` (`image_store`). If podman ignores it and replaces the link to the layers, `index` refuses.
- The options of /dev in `config.json` (`oci_runtime`). /dev stays read-only if the root file system is.
- `userdata` and the exit files (`oci_runtime`). A missed start is not noticed, and a lost exit code is 137.
- conmon's arguments and its FIFO `ctl` (`conmon`). The workarounds are skipped, and log rotation fails.
- The user in `config.json` (`bundles`). The pod's status omits it, because podman's API does not report it.
- Podman's caches in /var (`paths`). Uninstalling keeps them if anything else is stored beside them.

Optimizations fall back to podman's API:

- `events.log` (`event_log`). An unknown line causes a list request. Without the file, events are streamed.
- The entries of `images.json` (`image_list`). An image that podman cannot read then fails the list of images.
- The timestamp of `images.json` (`keeper`). Without it, no responses about images are cached.
- The `tar-split` files (`layer_export`). Podman pulls the whole layer instead of a delta.
"""
