"""The remedy for each mark of a suspect instance, for ``status`` and ``explain``. No I/O.

Only :mod:`discovery.base.traffic.selection` says whether a mark hides its instance.
"""

from collections.abc import Mapping
from typing import Final

from discovery.base.traffic import marks

REASONS: Final[Mapping[str, str]] = {str(mark): reason for mark, reason in marks.REASONS.items()}
REMEDIES: Final[Mapping[str, str]] = {
    "host": "Check the host's power and network. The mark ends when the host responds.",
    "port": "Start the process again, or deregister the instance. The mark ends when the port opens.",
    "port_unconfirmed": "Start the node or edge on that host, which checks the port again. Then start the process.",
    "probe": "Read the container's log, and check whether it is frozen. The mark ends when a probe passes.",
    "queue": "Restart the process if it hangs, or add instances if it is overloaded. The mark ends when it accepts.",
}
