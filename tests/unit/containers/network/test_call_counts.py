"""The kernel's counts of calls are read without counting a connection twice."""

from discovery.containers.network.kernel import call_counts, control
from discovery.containers.network.kernel.rules import CALLS_TABLE

OLD, NEW = ("0a0000020ad2ff0106000000" + port for port in ("00500000", "00510000"))


def test_element_that_one_dump_has_missed_is_not_counted_again(monkeypatch):
    dumps = iter([{OLD: 1000}, {NEW: 1}, {OLD: 1001, NEW: 1}])
    monkeypatch.setattr(
        call_counts.nftables, "element_counts", lambda table: next(dumps) if table == CALLS_TABLE else {}
    )
    kernel = control.Kernel()

    totals = [sum(kernel.read_calls()[0].values()) for _ in range(3)]

    assert totals == [1000, 1, 1]
