"""Entry point of ``python -m discovery.node``. A running supervisor starts its new child by this name in an upgrade."""

import gc
import sys

from discovery.base.system import libraries, process, standby
lazy from discovery.daemon.node.main import main

if __name__ == "__main__":
    process.discard_sighup()
    # Collect rarely, from the first import on. The collector does not track the store's records, so it finds little.
    gc.set_threshold(50_000, 50, 100)
    with standby.reporting_failure():
        libraries.import_aiohttp()

        sys.exit(main())
