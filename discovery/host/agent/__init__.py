"""The agent: the part of a node or an edge that keeps the services of its own host registered.

The host's services come from service files (:mod:`.files`), and from the clients that run on the host. Most clients
register only once, so the agent must repair the registry if a fault makes it lose a service. Read in this order:

- :mod:`.entries` defines an *entry*, which is one service, check or instance, and a *correction* of one.
- :mod:`.row` has all that the agent knows about one entry, with its :mod:`.results` and its :mod:`.permission`.
- :mod:`.transitions` has the table of a row's states and events. It compares entries with :mod:`.versions`.
- :mod:`.decisions` says what the host's callers see of a row, and which correction is due for it.
- :mod:`.record` holds the rows, and follows the store. :mod:`.host` gives it the store's changes and the time.
- :mod:`.client_requests` gives it what clients ask for. :mod:`.commands` works that out during an outage.
- :mod:`.publisher` shows the rows in DNS and in the :mod:`.view`, with the :mod:`.host_marks`.
- :mod:`.reconciler` runs the :mod:`.corrector` and the :mod:`.file_applier`, which write through a :mod:`.transport`.
- :mod:`.saver` writes the :mod:`.record_file`. :mod:`.record_format_1` reads its former format.
- :mod:`.proofs`, :mod:`.turns`, :mod:`.slow_requests` and :mod:`.dropped_changes` assist those.
- :mod:`.service` connects these parts, and starts their tasks.
- :mod:`.port_watch` reports the instances whose ports fail. :mod:`.closed_ports` decides which have closed.
- :mod:`.loop` keeps the agent itself registered.

See ``docs/edge.md`` and ``docs/guides/service-files.md``.
"""
