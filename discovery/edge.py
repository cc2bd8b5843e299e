"""Entry point of ``python -m discovery.edge``, by which name the supervisor starts the process."""

import sys

from discovery.base.system import libraries, process, standby
lazy from discovery.daemon.edge.main import main

if __name__ == "__main__":
    process.discard_sighup()
    with standby.reporting_failure():
        libraries.import_aiohttp()

        sys.exit(main())
