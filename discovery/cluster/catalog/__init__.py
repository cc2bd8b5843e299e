"""The *catalog* of hosts and checks, with their services and sessions. It has Consul's data model, and its keys.

It is built on the registry. A service is an instance, plus keys for all that an instance has no field for
(:mod:`discovery.base.reserved_keys.catalog_records`). Nothing here knows HTTP; :mod:`discovery.integrations.consul.api`
translates that.

A write takes these steps:

1. :mod:`.parsing` turns a body into records, with :mod:`.fields` and, for a check, :mod:`.check_definition`.
2. :mod:`.scope` finds the node that the client means by an ID, following the rules in :mod:`.ownership`.
3. :mod:`.node_plan`, :mod:`.service_plan` and :mod:`.check_plan` decide what changes, within the permissions that
   :mod:`.planner` checks. :mod:`.instance_plan` derives the instances and their status from that, and :mod:`.takeover`
   replaces mirrored ones. The changes and the reads that they depend on form a :mod:`.plan`.
4. :mod:`.writer` commits the plan as one command, and plans again after a conflict. :mod:`.group_commit` merges
   the commands of concurrent registrations.

For reads, :mod:`.reader` looks up nodes, services and checks. :mod:`.index` tells blocking queries when these have
changed, and keeps the :mod:`.cache` of encoded lists and the :mod:`.scans` current.

The other subjects are:

- :mod:`.agent_membership`: register and remove agents.
- :mod:`.active_checks`: give stored checks to the check engine, and record its results.
- :mod:`.failed_agents` and :mod:`.host_holds`: when a silent host is removed, and which holds end with it.
- :mod:`.away_hosts`: the edges that have left and may return.
- :mod:`.check_reaper`: the leader's task that expires checks, and removes what has failed for too long.
- :mod:`.sessions`: end sessions and release their locks.
"""
