"""``python -m discovery.containers --settings JSON``: the container tracker as a child of ``discovery serve``."""

from __future__ import annotations

import argparse
import signal
from pathlib import Path

from discovery.base.system import standby

if __name__ == "__main__":
    # The imports are slow, and a tracker that is stopped during them must still renew the leases.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

with standby.reporting_failure():
    import msgspec

    from discovery.base.system import log
    from discovery.containers.model.settings import ChildSettings
    from discovery.containers.tracker.main import run_until_signal, serve

parser = argparse.ArgumentParser(prog="discovery.containers", description="Run the container tracker of a node.")
parser.add_argument("--settings", required=True, help="JSON, see discovery/containers/model/settings.py")
settings = msgspec.json.decode(parser.parse_args().settings, type=ChildSettings)
log.setup(settings.log_format, settings.log_level, process="agent")
standby.wait_for_predecessor()
run_until_signal(lambda stop: serve(Path(settings.report_socket).parent, stop))
