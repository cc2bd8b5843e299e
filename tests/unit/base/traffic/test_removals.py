"""Whether a removal was planned. The phrases are those that released clients send."""

import pytest

from discovery.base.traffic import removals


@pytest.mark.parametrize(
    ("reason", "detail", "expected"),
    [
        ("deregistered", "", True),
        ("drained", "", True),
        ("deregistered", "the command failed with code 1", False),
        ("deregistered", "replaced because the command failed", True),
        ("expired", "", False),
        ("check_failed", "", False),
        ("container_died", "", False),
        ("container_died", "exit 0", True),
        ("container_died", "exit 143 (SIGTERM)", True),
        ("container_died", "process exited with code 0", True),
        ("container_died", "exit 1", False),
        ("container_died", "exit 137", False),
        ("container_died", "exit 1430", False),
        ("container_died", "out of memory, exit 0", False),
        ("container_died", "exit 137; it was told to stop", True),
    ],
)
def test_text_decides_only_without_the_field(reason, detail, expected):
    assert removals.is_planned(reason, detail, None) == expected
    assert removals.is_planned(reason, detail, True)
    assert not removals.is_planned(reason, detail, False)


def test_clean_exit_codes_agree_with_the_text():
    planned = [code for code in range(256) if removals.is_planned("container_died", f"exit {code}", None)]
    assert planned == list(removals.CLEAN_EXIT_CODES)


def test_each_attempt_to_deregister_says_less():
    cause = {"reason": "drained", "detail": "bye"}
    assert removals.queries("drained", "bye", False) == [cause | {"planned": "false"}, {}]
    assert removals.queries("drained", "", None) == [{"reason": "drained"}, {}]
    assert removals.queries("", "", True) == [{"planned": "true"}, {}]
    assert removals.queries("", "", None) == [{}]
