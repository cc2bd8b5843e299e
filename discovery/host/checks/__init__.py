"""Active health checks: assignment to nodes, scheduling, the probes, and reporting of results.

:mod:`.runner` connects the parts. :mod:`.subjects` and :mod:`.assignment` decide what an agent checks,
:mod:`.scheduler` when, and :mod:`.probes` how. :mod:`.outputs` words the results.

Users define checks in these places, each of which names the types that it accepts:

- the native API: :mod:`discovery.api.schema.checks`
- the Consul API: :mod:`discovery.cluster.catalog.check_definition`, and ``ACTIVE_KINDS`` of the stored records
- service files: :mod:`discovery.host.agent.files.toml_format` and :mod:`discovery.host.agent.files.consul_format`
- the command line: :mod:`discovery.cli.services.agent_checks`
- containers: :mod:`discovery.containers.model.environment`, :mod:`discovery.containers.model.check_labels` and
  :mod:`discovery.containers.model.registrator`
"""
