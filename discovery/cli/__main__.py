"""Entry point of ``python -m discovery.cli``."""

from discovery.cli import main

if __name__ == "__main__":
    main()
