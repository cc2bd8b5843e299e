"""``discovery init`` and ``discovery join``: set up a host of a secure cluster with one command."""
