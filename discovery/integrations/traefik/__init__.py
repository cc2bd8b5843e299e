"""The catalog from which Traefik reads the labels of the containers on all hosts.

Trackers send the labels to :mod:`.reports`. :mod:`.catalog` serves them as Traefik's provider for Consul expects.
:mod:`.routes` is the route table of both. :mod:`.projects` decides whose labels count, and :mod:`.labels` translates
them. The leader's :mod:`.keeper` stores what must outlast the containers, and :mod:`.findings` reports closed routers.
:mod:`.host_names` gives each host name that :mod:`.rules` finds to one project, and :mod:`.commands` moves it.
"""
