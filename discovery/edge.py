"""Entry point of ``python -m discovery.edge``, by which name the supervisor starts the process."""

import sys

from discovery.base.system import libraries, process, standby

if __name__ == "__main__":
    process.discard_sighup()
    with standby.reporting_failure():
        libraries.import_aiohttp()

        from discovery.daemon.edge.main import main

        sys.exit(main())
