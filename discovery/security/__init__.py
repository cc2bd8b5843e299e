"""The cluster's certificate authority. :mod:`discovery.base.credentials` loads and uses what it signs.

:mod:`.renew` and :mod:`.rotate` are child processes, so that a node need not keep ``cryptography`` in memory. A node of
the previous release starts them by these names.
"""
