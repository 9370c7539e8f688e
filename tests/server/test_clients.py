"""Greetings and farewells of clients: the tables of spec 03 §3.4 and spec 02 §8.3, row by row."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.format.net import Command, Greeting, GreetingFlag, Header
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.quorum.roster import QUIET_TIME, Roster
from scoutfs.server.clients import (
    CLIENTS_MAX,
    CLOSING_TIME,
    LAST_MEMBER_TIMEOUT,
    RECOVERY_TIME,
    RID_MAX,
    SETTLING_TIME,
    Admission,
    Clients,
    Welcome,
)

FSID, TERM = 0x62F572033142D14C, 7
PEER = SlotAddress("10.1.2.3", 50000)
FAREWELL, QUORUM, NONE = GreetingFlag.FAREWELL, GreetingFlag.QUORUM, GreetingFlag.NONE


def server(votes_needed: int = 2, expected: dict[int, int] | None = None) -> Clients:
    return Clients(FSID, 2, TERM, votes_needed, started=100.0, expected=expected or {})


def greet(
    clients: Clients, rid: int, *, term: int = 0, id: int = 1, flags: GreetingFlag = QUORUM, **other: int
) -> Welcome:
    greeting = Greeting(other.get("fsid", FSID), other.get("fmt_vers", 2), term, rid, flags)
    return clients.greet(Header(id, 0, id, 40, Command.GREETING), greeting.build(), PEER)


def session_of(welcome: Welcome) -> ServerSession:
    assert welcome.verdict is Admission.ACCEPT
    assert welcome.session is not None
    return welcome.session


def mounted(clients: Clients, *rids: int, flags: GreetingFlag = QUORUM, term: int = 0) -> None:
    for rid in rids:
        session_of(greet(clients, rid, flags=flags, term=term))


def leave(clients: Clients, *rids: int, now: float = 1000.0) -> list[int]:
    """Send a farewell for each of `rids`; return the rids that may leave after each one."""
    left = []
    for rid in rids:
        client = clients.clients.get(rid)
        session = client.session if client and client.session else ServerSession(1)
        clients.farewell(rid, session, PeerRequest(Command.FAREWELL, 9, b""))
        left += [farewell.rid for farewell in clients.leaving(now)]
    return left


# -- greetings: spec 03 §3.3 and §3.4 ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"fsid": FSID + 1}, "volume"),
        ({"fmt_vers": 1}, "format version"),
        ({"rid": 0}, "rid"),
        ({"rid": RID_MAX}, "rid"),
    ],
)
def test_an_invalid_greeting_is_refused(wrong: dict[str, int], why: str) -> None:
    clients = server()
    welcome = greet(clients, **{"rid": 1, **wrong})
    assert welcome.verdict is Admission.REFUSE
    assert why in welcome.text
    assert not clients.clients


def test_a_greeting_of_another_length_is_refused() -> None:
    assert server().greet(Header(1, 0, 1, 39, Command.GREETING), bytes(39), PEER).verdict is Admission.REFUSE


def test_row_1_term_0_starts_a_new_session() -> None:
    clients = server()
    welcome = greet(clients, 1)
    assert welcome.first_contact
    client = clients.clients[1]
    assert (client.member, client.address, client.session) == (True, PEER, welcome.session)
    assert greet(clients, 2, flags=NONE).first_contact
    assert not clients.clients[2].member
    assert not clients.took_over


def test_row_2_this_term_with_a_session_continues_it() -> None:
    clients = server()
    first = session_of(greet(clients, 1))
    assert clients.parked(1, first, 50.0)
    assert clients.clients[1].parked_since == 50.0
    again = greet(clients, 1, term=TERM, id=5)
    assert session_of(again) is first
    assert not again.first_contact
    assert clients.clients[1].parked_since is None
    assert first.greeting_id == 5


def test_row_3_this_term_without_a_session_is_always_dropped() -> None:
    clients = server()
    assert greet(clients, 1, term=TERM).verdict is Admission.DROP
    mounted(clients, 2)
    clients.give_up(2)
    assert greet(clients, 2, term=TERM, id=8).verdict is Admission.DROP
    assert greet(clients, 2, term=TERM, id=9).verdict is Admission.DROP


def test_row_4_this_term_without_a_session_may_still_leave() -> None:
    clients = server()
    mounted(clients, 1, 2, 3)
    assert leave(clients, 1) == [1]
    welcome = greet(clients, 1, term=TERM, id=9, flags=QUORUM | FAREWELL)
    assert not welcome.first_contact
    clients.farewell(1, session_of(welcome), PeerRequest(Command.FAREWELL, 4, b""))
    assert [farewell.session for farewell in clients.leaving(1000.0)] == [welcome.session]
    assert set(clients.clients) == {2, 3}


@pytest.mark.parametrize("received", [0, 1, 2, 100, 2**64 - 1])
@pytest.mark.parametrize("refused", [False, True])
def test_row_4_the_new_session_continues_the_sequence_numbers(received: int, refused: bool) -> None:
    """The client already knows this server, and continues its count (spec 03 §3.2 step 8)."""
    clients = server()
    if refused:
        clients.refused.add(1)
    wish = Greeting(FSID, 2, TERM, 1, QUORUM | FAREWELL).build()
    session = session_of(clients.greet(Header(9, received, 9, 40, Command.GREETING), wish, PEER))
    session.attach()
    session.request(Command.LOCK_RECOVER)
    seq = Header.parse(session.take().data).seq
    assert seq > received or received == 2**64 - 1, "an impossible value must have no effect"


def test_row_5_another_term_starts_a_new_session_and_shows_a_predecessor() -> None:
    clients = server()
    assert greet(clients, 1, term=TERM - 1).first_contact
    assert clients.took_over


def test_row_6_another_term_after_the_first_response_was_lost() -> None:
    clients = server()
    first = session_of(greet(clients, 1, term=TERM - 1, id=4))
    again = greet(clients, 1, term=TERM - 1, id=6)
    assert again.first_contact
    assert session_of(again) is not first
    assert clients.clients[1].session is again.session


def test_a_second_first_greeting_supersedes_the_first() -> None:
    """The original keeps both connections, and fences the mount because of the older one (spec 03 §3.5)."""
    clients = server()
    first = session_of(greet(clients, 1, id=2))
    second = session_of(greet(clients, 1, id=4))
    assert second is not first
    assert not clients.parked(1, first, 50.0), "the end of the old connection starts no timeout"
    assert clients.clients[1].parked_since is None


@pytest.mark.parametrize("term", [0, TERM])
def test_a_late_greeting_on_an_older_connection_does_not_take_the_session(term: int) -> None:
    clients = server()
    newer = session_of(greet(clients, 1, id=9))
    assert greet(clients, 1, term=term, id=7).verdict is Admission.DROP
    assert clients.clients[1].session is newer


def test_greetings_of_a_fenced_node_are_dropped_for_any_term() -> None:
    clients = server()
    mounted(clients, 1)
    clients.fenced(1)
    assert 1 not in clients.clients
    for id, term in enumerate((0, TERM - 1, TERM), start=5):
        assert greet(clients, 1, term=term, id=id).verdict is Admission.DROP
    session = session_of(greet(clients, 1, term=TERM - 1, id=9, flags=QUORUM | FAREWELL))
    assert 1 not in clients.clients
    clients.farewell(1, session, PeerRequest(Command.FAREWELL, 4, b""))
    assert [farewell.rid for farewell in clients.leaving(1000.0)] == [1]


def test_the_number_of_clients_is_limited() -> None:
    clients = server()
    mounted(clients, *range(1, CLIENTS_MAX + 1))
    assert greet(clients, CLIENTS_MAX + 1).verdict is Admission.DROP
    assert greet(clients, 1, id=2).verdict is Admission.ACCEPT


# -- farewells: spec 02 §8.3 -------------------------------------------------------------------------------------------


def test_one_member_waits_for_all_nodes_without_a_slot() -> None:
    clients = server(votes_needed=1)
    mounted(clients, 1)
    mounted(clients, 11, 12, flags=NONE)
    assert leave(clients, 1) == []
    assert clients.held_back(1000.0) == {1: "2 nodes without a quorum slot must leave first"}
    assert leave(clients, 11) == [11]
    assert leave(clients, 12) == [12, 1]
    assert not clients.clients


def test_with_two_members_the_first_leaves_immediately_and_the_second_last() -> None:
    clients = server(votes_needed=1)
    mounted(clients, 1, 2)
    mounted(clients, 11, flags=NONE)
    assert leave(clients, 2) == [2]
    assert leave(clients, 1) == []
    assert leave(clients, 11) == [11, 1]


def test_with_three_members_the_last_two_leave_together() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2, 3)
    assert leave(clients, 1) == [1]
    assert leave(clients, 2) == []
    assert clients.held_back(1000.0) == {
        2: "the last members leave together: 0000000000000003 is not leaving yet",
    }
    assert leave(clients, 3) == [2, 3]


def test_the_last_two_of_three_also_wait_for_nodes_without_a_slot() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2, 3)
    mounted(clients, 11, flags=NONE)
    assert leave(clients, 1, 2, 3) == [1]
    assert clients.held_back(1000.0)[3] == "1 node without a quorum slot must leave first"
    assert leave(clients, 11) == [11, 2, 3]


def test_with_five_members_two_leave_immediately_and_three_together() -> None:
    clients = server(votes_needed=3)
    mounted(clients, 1, 2, 3, 4, 5)
    assert leave(clients, 1, 2) == [1, 2]
    assert leave(clients, 3, 4) == []
    assert leave(clients, 5) == [3, 4, 5]


def test_with_two_of_three_slots_mounted_the_first_to_leave_waits() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2)
    assert leave(clients, 1) == []
    assert leave(clients, 2) == [1, 2]


def test_simultaneous_farewells_are_handled_in_order() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2, 3, 4)
    for rid in (3, 1):
        clients.farewell(rid, ServerSession(1), PeerRequest(Command.FAREWELL, 9, b""))
    assert [farewell.rid for farewell in clients.leaving(1000.0)] == [3, 1]


def test_a_node_that_is_being_fenced_counts_as_mounted_until_it_is_fenced() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2, 3)
    clients.give_up(3)
    assert leave(clients, 1) == [1]  # the third one is being fenced, and still counts
    assert leave(clients, 2) == []
    clients.fenced(3)
    assert [farewell.rid for farewell in clients.leaving(1000.0)] == [2]


def test_a_repeated_farewell_is_answered_once() -> None:
    clients = server(votes_needed=2)
    mounted(clients, 1, 2)
    assert leave(clients, 1, 1, 1) == []
    assert leave(clients, 2) == [1, 2]


# -- after a failover --------------------------------------------------------------------------------------------------


def test_the_last_members_wait_for_members_that_have_not_reconnected() -> None:
    clients = server(votes_needed=2, expected={1: 0, 2: 1, 3: 2})
    mounted(clients, 1, 2, term=TERM - 1)
    soon = clients.started + SETTLING_TIME + 1
    assert leave(clients, 1, 2, now=soon) == []
    assert clients.held_back(soon)[1] == "members of slots 2 may be mounted and have not reconnected yet"
    mounted(clients, 3, term=TERM - 1)
    assert [farewell.rid for farewell in clients.leaving(soon)] == [1]
    assert leave(clients, 3, now=soon) == [2, 3]


def test_missing_members_no_longer_count_after_the_recovery_time() -> None:
    clients = server(votes_needed=2, expected={1: 0, 2: 1, 3: 2})
    mounted(clients, 1, 2, term=TERM - 1)
    before, after = clients.started + RECOVERY_TIME - 0.1, clients.started + RECOVERY_TIME
    assert leave(clients, 1, 2, now=before) == []
    assert clients.deadline(before) == after
    assert [farewell.rid for farewell in clients.leaving(after)] == [1, 2]
    assert clients.deadline(after) is None


def test_a_member_that_was_fenced_is_not_awaited() -> None:
    clients = server(votes_needed=2, expected={1: 0, 2: 1, 3: 2})
    mounted(clients, 1, 2, term=TERM - 1)
    clients.fenced(3)
    assert leave(clients, 1, 2, now=clients.started + SETTLING_TIME) == [1, 2]


def test_nodes_without_a_slot_get_a_short_time_to_reconnect() -> None:
    clients = server(votes_needed=1)
    mounted(clients, 1, term=TERM - 1)
    assert leave(clients, 1, now=clients.started) == []
    assert clients.deadline(clients.started) == clients.started + SETTLING_TIME
    mounted(clients, 11, flags=NONE, term=TERM - 1)
    late = clients.started + SETTLING_TIME
    assert clients.leaving(late) == []
    assert leave(clients, 11, now=late) == [11, 1]


def test_the_first_server_waits_for_no_clients() -> None:
    clients = server(votes_needed=2, expected={1: 0, 2: 1, 3: 2})
    mounted(clients, 1, 2)
    assert leave(clients, 1, 2, now=clients.started) == [1, 2]


def test_a_member_may_leave_during_recovery_if_enough_remain() -> None:
    clients = server(votes_needed=2, expected={4: 3})
    mounted(clients, 1, 2, 3, term=TERM - 1)
    assert leave(clients, 1, now=clients.started) == [1]


@given(
    slots=st.integers(1, 7),
    others=st.integers(0, 3),
    order=st.permutations(range(1, 11)),
)
def test_a_majority_remains_until_all_nodes_leave(slots: int, others: int, order: list[int]) -> None:
    """As long as there are mounts, enough members must remain to elect a server."""
    needed = 1 if slots < 3 else slots // 2 + 1
    clients = server(votes_needed=needed)
    mounted(clients, *range(1, slots + 1))
    mounted(clients, *range(slots + 1, slots + others + 1), flags=NONE)
    for rid in order:
        if rid in clients.clients:
            leave(clients, rid)
            members = sum(client.member for client in clients.clients.values())
            assert members >= needed or not clients.clients
    assert not clients.clients


# -- members that hand over ------------------------------------------------------------------------------------------

HAND_OVER = GreetingFlag.HAND_OVER | GreetingFlag.NAMED_RECALLS


def handing_over(*running: int, hands_over: bool = True) -> Clients:
    """Return the server of mount 1 with the members 1 to 3, of which the quorum blocks show `running`."""
    clients = server()
    clients.own_rid, clients.roster = 1, lambda: Roster(frozenset(running), 3, hands_over)
    mounted(clients, 1, 2, 3, flags=QUORUM | HAND_OVER)
    return clients


def test_followers_leave_immediately_and_the_leader_last() -> None:
    assert leave(handing_over(1, 2, 3), 2, 3, 1) == [2, 3, 1]


def test_the_leader_leaves_when_the_members_that_stay_can_elect_another_one() -> None:
    clients = handing_over(1, 2, 3)
    clients.parked(3, clients.clients[3].session, 999.0)
    assert leave(clients, 1) == []
    assert clients.leaving(2000.0) == []
    assert "cannot elect a leader" in clients.held_back(2000.0)[1]
    clients.fenced(3)
    clients.roster = lambda: Roster(frozenset({1, 2}), 3, True)
    assert [farewell.rid for farewell in clients.leaving(2000.0)] == [1]


@pytest.mark.parametrize("is_dead", [False, True])
def test_the_leader_steps_down_to_vote_if_the_absent_member_is_dead(is_dead: bool) -> None:
    clients = handing_over(1, 2, 3)
    clients.parked(3, clients.clients[3].session, 999.0)
    assert not clients.must_step_down(2000.0, lambda heard: True)
    assert leave(clients, 1) == []
    assert not clients.must_step_down(1000.0 + QUIET_TIME - 0.1, lambda heard: True)
    assert clients.must_step_down(1000.0 + QUIET_TIME, lambda heard: is_dead and heard == {2}) == is_dead


def test_the_leader_does_not_step_down_if_its_vote_elects_no_successor() -> None:
    clients = handing_over(1, 2, 3)
    clients.roster = lambda: Roster(frozenset({1, 2, 3, 4}), 5, True)
    clients.parked(3, clients.clients[3].session, 999.0)
    assert leave(clients, 1) == []
    assert not clients.must_step_down(2000.0, lambda heard: True)


def test_the_last_member_does_not_wait_for_a_successor_whose_member_has_ended() -> None:
    clients = handing_over(1, 2, 3)
    assert leave(clients, 3) == [3]
    clients.roster = lambda: Roster(frozenset({1}), 3, True, frozenset({2, 3}))
    assert leave(clients, 1) == []
    assert clients.held_back(1000.0) == {1: "1 node without a quorum slot must leave first"}
    assert [farewell.rid for farewell in clients.leaving(1000.0 + LAST_MEMBER_TIMEOUT, (), [2])] == [1]


def test_a_node_whose_member_has_ended_does_not_count_towards_the_remaining_majority() -> None:
    clients = handing_over(1, 2, 3)
    clients.roster = lambda: Roster(frozenset({1, 3}), 3, False, frozenset({2}))
    assert leave(clients, 1) == []
    assert leave(clients, 2) == [2]
    assert leave(clients, 3) == [1, 3]


def test_the_leader_leaves_only_after_its_successors_have_proved_to_be_alive() -> None:
    clients = handing_over(1, 2, 3)
    for client in clients.clients.values():
        client.extensions |= GreetingFlag.LEASES
    assert leave(clients, 1) == []
    assert clients.heard(2)
    # the connection of a host that was just powered off still looks open
    assert clients.leaving(2000.0) == []
    assert clients.silent_successors() == [3]
    assert clients.heard(3)
    assert [farewell.rid for farewell in clients.leaving(2000.0)] == [1]


@pytest.mark.parametrize(("flags", "left"), [(HAND_OVER, [1]), (NONE, [])])
def test_the_last_member_waits_briefly_for_our_clients_and_always_for_others(
    flags: GreetingFlag, left: list[int]
) -> None:
    clients = handing_over(1)
    mounted(clients, 11, flags=flags)
    assert leave(clients, 2, 3, 1) == [2, 3]
    closing = 1000.0 + LAST_MEMBER_TIMEOUT
    assert clients.leaving(closing - 0.1, (), [11]) == []
    assert not clients.is_closing
    assert clients.leaving(closing + CLOSING_TIME - 0.1) == []
    assert clients.is_closing == bool(left)
    assert [farewell.rid for farewell in clients.leaving(closing + CLOSING_TIME)] == left


def test_the_last_member_leaves_when_all_have_committed_and_its_server_stays_closed() -> None:
    clients = handing_over(1)
    mounted(clients, 11, 12, flags=HAND_OVER)
    assert leave(clients, 2, 3, 1) == [2, 3]
    closing = 1000.0 + LAST_MEMBER_TIMEOUT
    assert clients.leaving(closing, (), [11]) == []
    assert [farewell.rid for farewell in clients.leaving(closing, (), [11, 12])] == [1]
    assert clients.leaving(closing) == []
    assert clients.is_closing


def test_the_last_member_does_not_wait_for_the_commits_of_silent_nodes() -> None:
    clients = handing_over(1, 2)
    mounted(clients, 11, flags=HAND_OVER)
    for client in clients.clients.values():
        client.extensions |= GreetingFlag.LEASES
    assert leave(clients, 3, 1) == [3]
    assert [farewell.rid for farewell in clients.leaving(1000.0 + LAST_MEMBER_TIMEOUT)] == [1]


def test_a_new_member_reopens_a_closing_server() -> None:
    clients = handing_over(1)
    mounted(clients, 11, flags=HAND_OVER)
    assert leave(clients, 2, 3, 1) == [2, 3]
    assert clients.leaving(1000.0 + LAST_MEMBER_TIMEOUT) == []
    mounted(clients, 4, flags=QUORUM | HAND_OVER)
    assert clients.leaving(2000.0) == []
    assert not clients.is_closing


def test_a_member_without_the_mark_or_flag_keeps_the_kernel_module_rule() -> None:
    assert leave(handing_over(1, 2, 3, hands_over=False), 2, 3) == [2]
    clients = handing_over(1, 2, 3)
    mounted(clients, 4)
    assert leave(clients, 2, 3, 1) == [2, 3]
