"""Run ``discovery`` (the first argument) with a short liveness deadline."""

import sys

from discovery import cli
from discovery.supervisor import watchdog

# The previous release keeps this module elsewhere.
watchdog.limits.CHILD_SILENT_S_MAX = 4.0  # type: ignore[attr-defined,misc]
watchdog.POLL_INTERVAL_S = 0.5  # type: ignore[misc]
sys.argv = sys.argv[1:]
cli.main()
