"""The conventions of all requests below ``/v1/``, which are Consul's: parameters, blocking queries and plain errors.

The integrations for Consul, Traefik and login build their routes with :mod:`.routes`. The server follows the same
conventions where it acts before a handler: for tokens, errors and redirects.
"""
