"""Tests of quorum slots in command lines."""

import ipaddress
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.errors import BadValue, ScoutfsError, UsageError
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.quorum.slots import verify_slots
from scoutfs.tools.host_names import is_name
from scoutfs.tools.quorum_slots import parse_address, parse_slot, resolve_slots, slot_lines, slot_warnings

FORM = "quorum slot '{}' is not in the form NR,ADDRESS,PORT, such as 0,192.168.1.1,23450"
FOUR_NUMBERS = "write four numbers up to 255, as in 192.168.1.1"
OCTAL = "a leading 0 can mean octal, so write"


@pytest.mark.parametrize(
    ("text", "nr", "address", "port"),
    [
        ("0,127.0.0.1,12345", 0, "127.0.0.1", 12345),
        ("14,192.168.100.200,1", 14, "192.168.100.200", 1),
        ("2,10.11.12.13,65535", 2, "10.11.12.13", 65535),
        ("1,10.0.0.1:5", 1, "10.0.0.1", 5),
        ("1,[fd00::1]:5", 1, "fd00::1", 5),
        (" 01, 10.0.0.1, 5", 1, "10.0.0.1", 5),
        ("0,::1,5000", 0, "::1", 5000),
        ("0,[FD00:0::0A],5", 0, "fd00::a", 5),
        ("+1,1.2.3.4,+5", 1, "1.2.3.4", 5),
    ],
)
def test_slots(text, nr, address, port):
    assert parse_slot(text) == (nr, SlotAddress(address, port))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("15,1.2.3.4,5", "invalid nr '15' in quorum slot '15,1.2.3.4,5', must be between 0 and 14"),
        ("-1,1.2.3.4,5", "invalid nr '-1' in quorum slot '-1,1.2.3.4,5', must be between 0 and 14"),
        ("0,1.2.3.4,0", "invalid ipv4 port '0' in quorum slot '0,1.2.3.4,0', must be between 1 and 65535"),
        ("0,1.2.3.4,65536", "invalid ipv4 port '65536' in quorum slot '0,1.2.3.4,65536', must be between 1 and 65535"),
        ("0,0.0.0.0,5", "invalid ipv4 address '0.0.0.0' in quorum slot '0,0.0.0.0,5'"),
        ("0,255.255.255.255,5", "invalid ipv4 address '255.255.255.255' in quorum slot '0,255.255.255.255,5'"),
        ("0,::1::,5", "invalid ipv6 address '::1::' in quorum slot '{}'"),
        ("0,::,5", "invalid ipv6 address '::' in quorum slot '{}', members refuse it: it is not a unicast address"),
        ("0,[::1]:5,5", "invalid ipv6 address '[::1]:5' in quorum slot '{}': give only one port"),
        ("0,1.2.3.4:5,5", "invalid ipv4 address '1.2.3.4:5' in quorum slot '{}': give only one port"),
        ("0,1.2.3,4,5", FORM),
        ("0,1.2.3.400,5", f"invalid ipv4 address '1.2.3.400' in quorum slot '{{}}': {FOUR_NUMBERS}"),
        ("0,10.9.1,5", f"invalid ipv4 address '10.9.1' in quorum slot '{{}}': {FOUR_NUMBERS}"),
        ("0,0x7f000001,5", "invalid ipv4 address '0x7f000001' in quorum slot '{}'"),
        ("0,10.9.0.010,5", f"invalid ipv4 address '10.9.0.010' in quorum slot '{{}}': {OCTAL} 10.9.0.10"),
        ("010,1.2.3.4,5", "invalid nr '010' in quorum slot '{}', must be between 0 and 14, without leading zeros"),
        ("0,1.2.3.4,5x", "invalid ipv4 port '5x' in quorum slot '0,1.2.3.4,5x', must be between 1 and 65535"),
        ("x,1.2.3.4,5", "invalid nr 'x' in quorum slot 'x,1.2.3.4,5', must be between 0 and 14"),
        ("0,1.2.3.4,5,6", FORM),
        ("0,1.2.3.4", FORM),
        ("0,,5", FORM),
        ("1.2.3.4,5", FORM),
        ("0", FORM),
        ("/dev/sda", FORM),
        ("", FORM),
    ],
)
def test_invalid_slots(text, message):
    with pytest.raises(BadValue, match=f"^{re.escape(message.format(text))}$"):
        parse_slot(text)


@pytest.mark.parametrize("address", ["0.1.2.3", "0.255.255.255", "224.0.0.1", "239.255.255.255"])
def test_addresses_that_members_refuse(address):
    """The original accepts these addresses, but then no member can mount the volume."""
    with pytest.raises(BadValue, match=f"^invalid ipv4 address '{address}' in .*, members refuse it"):
        parse_slot(f"0,{address},5")


@given(st.integers(0, 14), st.ip_addresses(), st.integers(1, 65535))
def test_members_accept_every_slot_without_a_warning(nr, address, port):
    try:
        slots = dict([parse_slot(f"{nr},{address},{port}")])
    except BadValue:
        slots = {}
    accepted = bool(slots) and not slot_warnings(slots)
    config = QuorumConfig(1, {nr: SlotAddress(str(address), port)})
    try:
        verify_slots(config, nr)
    except ScoutfsError:
        assert not accepted
    else:
        assert accepted


@given(st.text())
def test_arbitrary_text_is_parsed_or_refused(text):
    try:
        nr, address = parse_slot(text)
    except BadValue:
        return
    assert 0 <= nr <= 14
    assert is_name(address.address) or ipaddress.ip_address(address.address)


def test_duplicate_slot_numbers_are_refused():
    with pytest.raises(UsageError, match=r"^Quorum slot 0 already specified before slot '0,1\.2\.3\.5,5'$"):
        resolve_slots(["0,1.2.3.4,5", "0,1.2.3.5,5"])


@given(st.ip_addresses(network="10.0.0.0/8") | st.ip_addresses(network="fd00::/8"), st.integers(1, 65534))
def test_a_printed_address_is_accepted(ip, port):
    address = SlotAddress(str(ip), port)
    assert resolve_slots([f"3,{address}"]) == {3: address}
    assert parse_address(str(address), {}) == address


def test_duplicate_addresses_are_refused():
    slots = ["9,1.2.3.4,6", "3,1.2.3.4,5", "0,1.2.3.4,5"]
    with pytest.raises(UsageError, match=r"^quorum slot nr 0 and 3 have the same address 1\.2\.3\.4:5$"):
        resolve_slots(slots)
    assert list(resolve_slots(slots[:2])) == [9, 3]


def test_an_empty_configuration_is_refused():
    with pytest.raises(UsageError, match=r"^must specify at least one quorum slot with --quorum-slot\|-Q\nhint: "):
        resolve_slots([])


def test_lines():
    slots = {10: SlotAddress("10.0.0.2", 2), 1: SlotAddress("10.0.0.1", 1)}
    assert slot_lines(slots) == "  quorum slots:           1: 10.0.0.1:1\n                          10: 10.0.0.2:2"


def test_warnings():
    slots = {2: SlotAddress("10.0.0.2", 65535), 1: SlotAddress("10.0.0.1", 65534)}
    assert slot_warnings(slots) == [
        "warning: quorum slot 2 at 10.0.0.2:65535: members refuse port 65535 when they mount"
    ]


NAMES = {
    "four": ["10.0.0.4"],
    "six": ["fd00::6", "fe80::6%eth0"],
    "both": ["10.0.0.2", "fd00::2"],
    "many": ["10.0.0.7", "10.0.0.8", "fd00::7"],
    "debian": ["127.0.1.1"],
    "own": ["127.0.1.1", "10.0.0.9"],
    "localhost": ["127.0.0.1", "::1"],
}
V4, V6 = {0: SlotAddress("10.0.0.1", 690)}, {0: SlotAddress("fd00::1", 690), 1: SlotAddress("fd00::3", 691)}


@pytest.mark.parametrize(
    ("text", "slots", "expected", "printed"),
    [
        ("10.0.0.2", V4, "10.0.0.2:690", ""),
        ("10.0.0.2:5", V6, "10.0.0.2:5", ""),
        ("[FD00::02]:5", V6, "[fd00::2]:5", ""),
        ("fd00::2:5", V4, "[fd00::2:5]:690", ""),
        ("[fd00::2]", V4, "[fd00::2]:690", ""),
        ("both", V4, "10.0.0.2:690", "both resolves to 10.0.0.2\n"),
        ("many:5", V6, "[fd00::7]:5", "many resolves to fd00::7\n"),
        ("six:5", {}, "[fd00::6]:5", "six resolves to fd00::6\n"),
        ("own", V4, "10.0.0.9:690", "own resolves to 10.0.0.9\n"),
        ("localhost", V4, "127.0.0.1:690", "localhost resolves to 127.0.0.1\n"),
    ],
)
def test_the_address_of_an_additional_slot(names, capsys, text, slots, expected, printed):
    names |= NAMES
    assert str(parse_address(text, slots)) == expected
    assert capsys.readouterr() == ("", printed)


@pytest.mark.parametrize(
    ("text", "slots", "message"),
    [
        ("fd00::2", V6, "give it as in [fd00::2]:690"),
        ("four:65535", V4, "between 1 and 65534"),
        ("four:", V4, "invalid port ''"),
        (":5", V4, "neither an IP address nor a host name"),
        ("10.0.0.400", V4, "neither an IP address nor a host name"),
        ("10.0.2", V4, "neither an IP address nor a host name"),
        ("[fe80::1%eth0]:5", V6, "link-local"),
        ("unknown", V4, "cannot resolve the host name 'unknown': Name or service not known"),
        ("many", V4, "has the addresses 10.0.0.7 and 10.0.0.8: give one of them"),
        ("both:5", {}, "has the addresses 10.0.0.2 and fd00::2: give one of them"),
        ("debian", V4, "resolves to 127.0.1.1, which other hosts cannot reach"),
    ],
)
def test_invalid_addresses_of_an_additional_slot(names, text, slots, message):
    names |= NAMES
    with pytest.raises(BadValue, match=re.escape(message)):
        parse_address(text, slots)


def test_a_later_slot_decides_the_address_family_of_a_host_name(names, capsys):
    names |= NAMES
    typed = ["0,both,5", "1,both,6", "2,six,5"]
    assert list(map(str, resolve_slots(typed).values())) == ["[fd00::2]:5", "[fd00::2]:6", "[fd00::6]:5"]
    assert capsys.readouterr().err == "both resolves to fd00::2\nsix resolves to fd00::6\n"
    with pytest.raises(UsageError, match="one family"):
        resolve_slots(["0,four,5", "1,six,5"])
    with pytest.raises(UsageError, match="the same address"):
        resolve_slots(["0,four,5", "1,10.0.0.4,5"])
