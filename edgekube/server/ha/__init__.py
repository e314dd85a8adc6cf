"""High availability: run a control plane of several servers that share an etcd cluster.

Each server supervises its own etcd member (`etcd_supervisor`) and stores its membership (`state`). A
new server presents a server token (`server_tokens`, `joining`). An existing server then adds it to etcd and
sends it the cluster's keys (`routes`, `member_manager`). Servers call each other on a separate TLS port
(`peer_service`), for example to rotate the Secret encryption keys (`shared_keys`). `migration` moves the
cluster's data between SQLite and etcd. Cluster resets and snapshot restores also use it.

Read `state` first. Leader election is in `edgekube.apiserver.store.etcd.election`, and
`edgekube.server.app.ha` starts all of these parts.
"""
