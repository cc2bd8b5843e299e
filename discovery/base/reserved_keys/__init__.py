"""The reserved keys of the store: their names and records. No I/O.

- The table of all own keys, and the rules for wide prefixes and direct writes: :mod:`.own_keys`.
- The keys of agents, holds, marks, issuers and the cluster settings: :mod:`.core_keys`.
- The catalog of hosts and checks: :mod:`.catalog_names` and :mod:`.catalog_records`.
- Consul clients: :mod:`.kv_entry` and :mod:`.prepared_queries`.
- Agents and the cluster settings: :mod:`.agents`. :mod:`.edge_keys` says which keys stay off edges.
- Syncs: :mod:`.sync_keys`. :mod:`.mirrored` describes their instances in Consul's terms.
  :mod:`.sync_tokens` has the access rules of a Kubernetes sync.
- The overlay's blocks of addresses: :mod:`.overlay_blocks`. The openings of private projects: :mod:`.openings`.
- The names of Traefik's routes: :mod:`.route_keys`.
- Issuers of JWTs: :mod:`.issuer_record` and :mod:`.issuer_rules`.
"""
