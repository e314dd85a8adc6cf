"""A container runtime backend that uses podman's REST API over a Unix socket.

`service` runs the podman service on demand, as a child of the agent. `runtime` assembles the client, so read
it first. Nothing may send periodic requests or keep a connection open, because the service could not exit.

Container requests go from `containers` through `translate` to `client`. The `exec` and `images` subpackages
implement the other two parts of the interface.

The remaining modules fill gaps in podman, such as missed OOM kills. Only the `private_files` subpackage may
use podman's own files for that, for example to protect images against power cuts and damaged SD cards.
"""
