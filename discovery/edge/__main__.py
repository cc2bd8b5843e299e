"""Entry point of ``python -m discovery.edge``. Supervisors of earlier releases start the process by this name."""

import sys

from discovery.system import aiohttp_import

if __name__ == "__main__":
    aiohttp_import.without_default_cas()

    from discovery.edge.main import main

    sys.exit(main())
