"""Login with a platform's JWT: a workload exchanges it for an ordinary token.

:mod:`.jwts` verifies a JWT, and :mod:`.rules` turns its claims into permissions. :mod:`.issuers` stores whom the
cluster trusts, and :mod:`.key_urls` keeps their keys current. :mod:`.exchange` creates and renews the tokens.
:mod:`.routes` has the route table and the native handlers, and :mod:`.consul` those for Consul's clients.
"""
