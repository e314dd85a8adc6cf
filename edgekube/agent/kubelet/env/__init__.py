"""Compute the environment variables of containers.

Start with `environment`, which combines values from ConfigMaps, Secrets, the downward API (`downward`),
Services (`services`) and env files (`env_file`). `expand` substitutes $(VAR) references. Nothing in this
package does I/O.
"""
