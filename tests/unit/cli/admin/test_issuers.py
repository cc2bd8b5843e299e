"""``discovery issuers``."""

import pytest


@pytest.mark.parametrize(("rule", "warns"), [("operate", True), ("operate if sub=admin", False), ("read", False)])
def test_rule_that_makes_every_workload_an_operator_gets_a_warning(cli, server, rule, warns):
    server.respond_with((201, {"name": "ci", "revoked": 0}))
    options = "--issuer", "https://ci.example", "--audience", "discovery", "--keys", "-"
    result = cli("issuers", "add", "ci", *options, "--allow", rule, input=b"{}")
    assert result.exit_code == 0, result.output
    assert ("makes every JWT" in result.stderr) == warns
