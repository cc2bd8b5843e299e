"""Entry point of ``python -m discovery.edge``, by which name the supervisor starts the process."""

import gc
import sys

from discovery.base.system import libraries, process, standby
lazy from discovery.daemon.edge.main import main

if __name__ == "__main__":
    process.discard_sighup()
    gc.set_threshold(50_000, 50, 100)  # before the imports, which make many objects and little garbage
    with standby.reporting_failure():
        libraries.import_aiohttp()

        sys.exit(main())
