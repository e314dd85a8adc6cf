"""Client code for the parts that the Docker and podman APIs have in common.

`connection` sends requests and converts error responses. `session` carries exec and attach streams over an
upgraded connection.
"""
