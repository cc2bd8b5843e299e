"""Keep bounds on speed and memory out of ordinary tests, which run in parallel on busy machines."""

from typing import Final

import pytest

# Gives a test the parameter ``measured``. The ordinary variant checks behavior; the ``long`` one also applies bounds.
also_measured: Final = pytest.mark.parametrize(
    "measured", [pytest.param(False, id="behavior"), pytest.param(True, id="measured", marks=pytest.mark.long)]
)
