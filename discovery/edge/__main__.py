"""Entry point of ``python -m discovery.edge``. Supervisors of earlier releases start the process by this name."""

import sys

from discovery.edge.main import main

if __name__ == "__main__":
    sys.exit(main())
