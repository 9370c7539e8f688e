"""Count of the usage that the totals do not show yet (spec 08 §5)."""

from scoutfs.files.quota_ledger import REACHED_PRIO, SPAN, Account, Attributes, Ledger, QuotaOwner, Usage, limit_rule
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.quota import QuotaOp, QuotaSource

ANN, APOLLO = QuotaOwner(QuotaSource.UID, 1000), QuotaOwner(QuotaSource.PROJ, 17)


def test_growth_counts_until_a_snapshot_has_its_transaction() -> None:
    account = Account(ANN)
    account.changed(5, 0, Usage(1, 100))
    account.changed(6, SPAN, Usage(1, 10))
    assert (account.used, account.spans(6)) == (Usage(2, 110), [0])
    account.recounted(0, 6, Usage(3, 1000), {0: Usage(1, 40)})
    assert (account.counted, account.used, account.has_changes) == (Usage(4, 1040), Usage(5, 1050), True)
    account.recounted(0, 7, Usage(4, 1040), {0: None, 1: Usage(1, 10)})
    assert (account.used, account.has_changes, account.spans(7)) == (Usage(5, 1050), False, [1])


def test_an_unread_span_keeps_its_debt_loses_its_credit_and_is_recounted_first() -> None:
    account = Account(ANN)
    account.recounted(0, 1, Usage(9, 900), {0: Usage(0, 5), 1: Usage(0, -300), 2: Usage(1, 50)})
    account.changed(1, 2 * SPAN, Usage(0, 7))
    account.recounted(0, 2, Usage(9, 600), {0: Usage(0, 5)})
    assert (account.used, account.spans(2)) == (Usage(10, 662), [1, 2, 0])


def test_a_change_of_the_rules_keeps_the_usage() -> None:
    ledger, other = Ledger(), parse_rule("100 1,L,- 1000,U,S 0,L,- D 5 -")
    first = limit_rule(ANN, QuotaOp.DATA, 100)
    assert ledger.adopt([first, first._replace(prio=REACHED_PRIO), other]) == [other]
    (account,) = ledger.of_inode(Attributes(17, 1000, 1000))
    account.changed(1, 1, Usage(1, 50))
    assert (ledger.has_projects, ledger.of_inode(Attributes(1000, 0, 1000))) == (False, [])
    ledger.adopt([limit_rule(ANN, QuotaOp.DATA, 60), first, limit_rule(APOLLO, QuotaOp.INODE, 3)])
    assert ledger.of_inode(Attributes(17, 1000, 0)) == [ledger.of_project(17), account]
    assert (account.rules[QuotaOp.DATA].limit, account.used, ledger.has_projects) == (60, Usage(1, 50), True)
    ledger.adopt([])
    assert not ledger.accounts
