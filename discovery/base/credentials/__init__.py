"""Certificates, TLS contexts, API tokens and TSIG key files.

A *renewal* extends one node's certificates. A *rotation* replaces the CA or the cluster secret on all nodes.

:mod:`.renewal_plan` and :mod:`.rotation_plan` decide what is due, without I/O. :mod:`.renewal_scheduler` runs in a node
and starts each renewal. The child processes of :mod:`discovery.security` do the cryptography.
"""

from typing import Final

LOCAL_TOKEN_FILE: Final = "operator-token"  # noqa: S105 -- a name in the data directory
