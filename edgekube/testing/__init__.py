"""In-memory fakes of edgekube's backend interfaces, for tests and simulated nodes.

There are fakes for the board, the cloud provider, the network, network policies, the MQTT transport and the
container runtime. A test passes a fake in place of the real backend, changes its state or injects failures,
and then inspects what the code did.

The modules are independent of each other. Read `board` first, because it is the simplest example.
"""
