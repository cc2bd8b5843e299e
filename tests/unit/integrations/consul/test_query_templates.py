"""The placeholders of prepared query templates."""

import pytest

from discovery.base.reserved_keys.prepared_queries import TemplateError, render_template


def render(text: str) -> str:
    return render_template(text, name="geo-${x}", prefix="geo-", groups=("all", "first"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("${name.full}|${ name.prefix }|${name.suffix}", "geo-${x}|geo-|${x}"),
        ("${match(0)}${match( 1 )}${match(2)}${agent.segment}", "allfirst"),
        ("$${name.full} $x $$", "${name.full} $x $$"),
    ],
)
def test_placeholders_are_expanded_once(text: str, expected: str) -> None:
    assert render(text) == expected


@pytest.mark.parametrize("text", ["${}", "${name.full", "${name}", "${lower(name.full)}", "${match(-1)}"])
def test_unknown_placeholder_is_rejected(text: str) -> None:
    with pytest.raises(TemplateError, match="invalid placeholder"):
        render(text)
