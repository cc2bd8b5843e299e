"""A fake DNS worker. It records its arguments in NOTES and sleeps."""

import os
import signal
import sys
from pathlib import Path

with Path(os.environ["NOTES"]).open("a") as file:
    print("worker", *sys.argv[1:], os.getpid(), file=file)
signal.pause()
