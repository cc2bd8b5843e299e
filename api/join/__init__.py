"""The routes through which a host joins the cluster as a node or an edge. See ``docs/decisions/038-joining.md``."""
