"""Mirror the services of other systems into the registry: one :mod:`.engine`, and a package for each kind of source.

:mod:`.commands` runs a sync, and :mod:`.routes` lists the state of all syncs.

To add a source, follow the example of :mod:`.etcd`:

1. Write ``KIND/adapter.py``, with a class that implements :class:`.engine.adapter.Adapter`. It reads the source
   and reports each entry as a ``Record``. The engine does the rest: retries, leases, writes and metrics.
2. Put the conversion of an entry in ``KIND/convert.py``, and list that in the ``pure`` contract of
   ``tests/import-rules.toml``. :mod:`.json_fields` reads JSON that any program may have written.
3. Write the command in ``commands/KIND.py``. It takes its options from
   :mod:`discovery.integrations.syncs.commands.common`, and passes the adapter to
   :func:`~discovery.integrations.syncs.commands.common.run`. Add it to ``COMMANDS`` in ``commands/group.py``.
4. Add the kind to the table in ``reserved_keys/own_keys.py``, which keeps the sync's keys apart from those of users.
   That changes what ``apply`` does, so it needs a new feature level.

Work other than mirroring instances, such as writing back to the source, is a :class:`.engine.tasks.Task`. Only
:mod:`.kubernetes` has no adapter; :mod:`.engine.source` says why.
"""
