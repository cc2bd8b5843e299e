"""The agent: the part of a node or an edge that keeps the services of its own host registered.

The host's services come from service files (:mod:`.files`), and from the clients that run on the host. Most clients
register only once, so the agent must repair the registry if a fault makes it lose a service. Read in this order:

- :mod:`.entries` defines an *entry*, which is one service, check or instance, and a *correction* of one.
- :mod:`.record` remembers the entries of the host, and decides which corrections are needed.
- :mod:`.host` gives that record its events and a clock, and saves it with :mod:`.record_file`.
- :mod:`.declarations` keeps what clients ask for during an outage. :mod:`.commands` derives it from their requests.
- :mod:`.dropped_changes` reports the changes that could not be delivered.
- :mod:`.slow_requests` notices the requests that wait for the cluster.
- :mod:`.view` lays what the host knows better over the store, for the callers on the host.
- :mod:`.client_tokens` keeps the proof that the client of an entry was allowed to register it.
- :mod:`.reconciler` sends the corrections, and registers what the service files define.
- :mod:`.service` connects these parts, and starts their tasks.
- :mod:`.port_watch` reports the instances whose ports fail. :mod:`.closed_ports` decides which have closed.
- :mod:`.loop` keeps the agent itself registered.

See ``docs/guides/agents.md`` and ``docs/guides/service-files.md``.
"""
