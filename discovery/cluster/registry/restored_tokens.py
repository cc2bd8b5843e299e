"""Name the tokens that a restore has added. The cluster cannot know whether they were revoked elsewhere."""

import logging
from collections.abc import Mapping
from typing import Final

from discovery.base.model import Token
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)


def report(before: Mapping[str, Token], store: Store) -> list[str]:
    """Log and return the names of the tokens whose secrets the cluster did not have before a restore."""
    known = {token.digest for token in before.values()}
    names = [token.name for token in store.tokens() if token.digest not in known]
    if names:
        logger.warning("the restore added tokens that may have been revoked since the backup: %s", ", ".join(names))
    return names
