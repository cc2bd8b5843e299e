"""Commands that operate a cluster: status, members, snapshots, certificates, tokens and drills."""
