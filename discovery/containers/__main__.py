"""``python -m discovery.containers --settings JSON``: the container tracker as a child of ``discovery serve``."""

import argparse
import signal
from pathlib import Path

lazy import msgspec

from discovery.base.system import standby
lazy from discovery.base.system import log
lazy from discovery.containers.model.settings import ChildSettings
lazy from discovery.containers.tracker import main as tracker


def main() -> None:
    # The imports are slow, and a tracker that is stopped during them must still renew the leases.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    with standby.reporting_failure():
        serve = tracker.serve  # imports it now, while a predecessor still works
    parser = argparse.ArgumentParser(prog="discovery.containers", description="Run the container tracker of a node.")
    parser.add_argument("--settings", required=True, help="JSON, see discovery/containers/model/settings.py")
    settings = msgspec.json.decode(parser.parse_args().settings, type=ChildSettings)
    log.setup(settings.log_format, settings.log_level, process="agent")
    standby.wait_for_predecessor()
    tracker.run_until_signal(lambda stop: serve(Path(settings.report_socket).parent, stop))


if __name__ == "__main__":
    main()
