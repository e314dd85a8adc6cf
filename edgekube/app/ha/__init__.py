"""Several servers of one cluster: their etcd members, joining and leaving, and who leads."""
