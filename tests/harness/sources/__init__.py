"""The servers that the etcd and ZooKeeper syncs read from, and ways to run those syncs."""
