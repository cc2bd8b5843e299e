"""When a join may take the name of an edge, and the room of a token."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from discovery.api.join import admission
from discovery.base import limits
from discovery.base.access import token_lifecycle
from discovery.base.errors import Conflict
from discovery.base.model import Token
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


def test_full_table_gives_up_the_token_that_was_parked_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKENS_MAX", admission.RESERVED_TOKENS + 3)
    in_use = Token("in-use", b"", ("read",), expires_ms=5000)
    late, early = (token_lifecycle.park(Token(f"at-{now_ms}", b"", ("read",)), now_ms) for now_ms in (20, 10))
    assert admission.token_to_evict([late, early], 30) is None
    assert admission.token_to_evict([in_use, late, early], 30) == early


def test_expiry_that_an_operator_has_set_is_kept() -> None:
    token = Token("joined-edge-web1", b"", ("read",), created_ms=10, expires_ms=10 + 7 * 24 * 3_600_000)
    assert token_lifecycle.park(token, 20) == token
    assert token_lifecycle.unpark(token, 20) == token
