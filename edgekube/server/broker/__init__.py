"""Runs the MQTT broker through which the server and the agents communicate.

The server starts Mosquitto as a child process. The module `mosquitto` writes its configuration, access
control list and certificate revocation list, and restarts it when it exits.
"""
