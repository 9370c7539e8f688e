"""Text format of quota rules, compared with the output of the original."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.files.errors import Refused
from scoutfs.files.quota_rules import Rule, RuleName, parse_rule, rule_text
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource

RECORDED = {
    # `quota-list` of the volume rich-v2
    "  9 0,U,- 1,G,- 8675309,P,- I 500000 C": Rule(
        9,
        (
            RuleName(0, QuotaSource.UID, False),
            RuleName(1, QuotaSource.GID, False),
            RuleName(8675309, QuotaSource.PROJ, False),
        ),
        QuotaOp.INODE,
        500000,
        QuotaRuleFlag.TOTL_COUNT,
    ),
    "  2 1000,U,S 1001,G,S 5,P,S D 9223372036854775807 -": Rule(
        2,
        (
            RuleName(1000, QuotaSource.UID, True),
            RuleName(1001, QuotaSource.GID, True),
            RuleName(5, QuotaSource.PROJ, True),
        ),
        QuotaOp.DATA,
        9223372036854775807,
        QuotaRuleFlag(0),
    ),
}
NUMBERS = st.integers(0, 2**64 - 1)
RULES = st.builds(
    Rule,
    st.integers(0, 255),
    st.tuples(*[st.builds(RuleName, NUMBERS, st.sampled_from(QuotaSource), st.booleans())] * 3),
    st.sampled_from(QuotaOp),
    NUMBERS,
    st.sampled_from([QuotaRuleFlag(0), QuotaRuleFlag.TOTL_COUNT]),
)


@pytest.mark.parametrize("text", RECORDED)
def test_recorded_rules(text):
    assert parse_rule(text) == RECORDED[text]
    assert rule_text(RECORDED[text]) == text
    assert parse_rule("\t" + text.replace(" ", "  \t").replace(",", " ,\n")) == RECORDED[text]


@pytest.mark.parametrize(
    ("end", "limit"),
    [
        ("D 10g -", 10 << 30),
        ("D 1.5 GiB -", 3 << 29),
        ("I 2M -", 2_000_000),
        ("D 1K C", 1000),
        ("I 300,000 C", 300_000),
    ],
)
def test_a_limit_can_have_a_unit(end, limit):
    assert parse_rule(f"7 13,L,- 15,L,- 17,L,- {end}\r\n").limit == limit


@given(RULES)
def test_rules_survive_formatting_and_parsing(rule):
    assert parse_rule(rule_text(rule)) == rule


@pytest.mark.parametrize(
    "text",
    [
        "",
        "7 13,L,- 15,L,- 17,L,- I 33",
        "7 13,L,- 15,L,- I 33 -",
        "7 13,L,- 15,L,- 17,L,- I 33 - -",
        "7 13,X,- 15,L,- 17,L,- I 33 -",
        "7 13,L,- 15,L,- 17,L,- I -1 -",
        "7 13,L,- 15,L,- 17,L,- I 1GiB -",
        "7 13,L,- 15,L,- 17,L,- D 1Garbage -",
        f"7 13,L,- 15,L,- 17,L,- I {2**64} -",
        "7 0x13,L,- 15,L,- 17,L,- I 33 -",
        "256 13,L,- 15,L,- 17,L,- I 33 -",
        f"7 {2**64},L,- 15,L,- 17,L,- I 33 -",
        "7 ٣,L,- 15,L,- 17,L,- I 33 -",
    ],
)
def test_invalid_rules(text):
    with pytest.raises(Refused, match=r"quota rule|priority"):
        parse_rule(text)
