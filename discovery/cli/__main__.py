"""Entry point of ``python -m discovery.cli``."""

from __future__ import annotations

from discovery.cli import main

if __name__ == "__main__":
    main()
