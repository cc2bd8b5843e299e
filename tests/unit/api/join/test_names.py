"""When a join may take the name of an edge."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from discovery.api.join import admission
from discovery.base.errors import Conflict
from discovery.base.reserved_keys.agents import Away
from discovery.base.reserved_keys.catalog_records import NodeRecord

HOLDER = NodeRecord("web1", "10.0.0.4", role="edge")


@settings(derandomize=True, max_examples=30)
@given(st.booleans(), st.floats(0, 2000), st.booleans())
@example(False, 899.9, False)
@example(False, 900, False)
def test_name_is_free_after_a_claim_or_15_silent_minutes(is_alive: bool, failed_s: float, is_claimed: bool) -> None:
    if not is_alive and (is_claimed or failed_s >= 900):
        admission.check_name(HOLDER, is_alive=is_alive, failed_s=failed_s, is_claimed=is_claimed)
    else:
        with pytest.raises(Conflict, match="--replace"):
            admission.check_name(HOLDER, is_alive=is_alive, failed_s=failed_s, is_claimed=is_claimed)


@pytest.mark.parametrize(
    ("is_name_free", "silent_s", "is_claimed"), [(True, 0, False), (False, 900, False), (False, 0, True)]
)
def test_name_of_an_absent_edge_is_free(is_name_free: bool, silent_s: int, is_claimed: bool) -> None:
    away = Away("id", ("10.0.0.4",), 0, is_name_free)
    admission.check_name_of_absent("web1", away, silent_s * 1000, is_claimed=is_claimed)


def test_reaped_edge_keeps_its_name_for_15_minutes() -> None:
    with pytest.raises(Conflict, match="--replace"):
        admission.check_name_of_absent("web1", Away("id", ("10.0.0.4",), 0), 899_000, is_claimed=False)
