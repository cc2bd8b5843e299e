"""Make the programs of a host resolve the cluster's names through systemd-resolved."""
