"""Shows the fleet's health, which `edgekube.server.health` computes, and accepts the owner's commands.

`web` serves the web page. `mqtt` publishes the same state to MQTT brokers and Home Assistant.
"""
