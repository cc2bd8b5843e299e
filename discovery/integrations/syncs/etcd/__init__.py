"""Mirror the SkyDNS and CoreDNS records of an etcd cluster into the registry."""
