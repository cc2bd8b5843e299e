"""The Python half of a launcher (launcher.c). bundle.py fills in the names between at signs.

To upgrade, a supervisor runs its own command line again, with its own Python. That Python finds the new launcher here,
and hands over to the new Python. This also moves a daemon out of a virtual environment, so Python 3.11 must run it.
"""

import os
import sys

program = os.path.realpath(sys.argv[0])
root = os.path.dirname(os.path.dirname(program))
if os.path.realpath(sys.executable) != os.path.realpath(f"{root}/versions/@VERSION@/bin/python"):
    os.execv(program, sys.argv)  # noqa: S606 -- this file

sys.prefix = root  # as in a virtual environment, so that sysconfig finds the commands, which units then name
try:
    with open("/proc/self/comm", "w") as name:  # for ps and pgrep
        name.write("@NAME@")
except OSError:
    pass
sys.exit(__import__("@MODULE@", fromlist=["main"]).main())
