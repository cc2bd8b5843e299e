"""Entry point of ``python -m discovery.node``. Supervisors of earlier releases start the process by this name."""

import sys

from discovery.node.main import main

if __name__ == "__main__":
    sys.exit(main())
