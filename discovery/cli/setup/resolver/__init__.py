"""Make the programs of a host resolve the cluster's names through systemd-resolved."""

from typing import Final

# `discovery status` looks for this file before it loads the modules of this package.
DROP_IN: Final = "/etc/systemd/resolved.conf.d/discovery.conf"
