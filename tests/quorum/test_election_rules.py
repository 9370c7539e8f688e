"""Rules in which our election is stricter than the kernel module's (spec 07 §10), on a single member.

`tests/simulation/test_rules.py` shows what happens to a cluster without each of them.
"""

import pytest

from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from scoutfs.quorum.timeouts import HEARTBEAT_JITTER_MS, STOP_TIMEOUT
from tests.mutants.in_process import without
from tests.quorum.machine import OTHER, RID, FixedRandom, Machine, block_with

REQUEST, VOTE, HEARTBEAT, RESIGNATION = MessageType


def led(member: Machine) -> Machine:
    """Make a member of three the leader of the next term, with its server up."""
    member.advance(0.301)
    member.receive(VOTE, member.election.term, 1)
    member.server(ServerStatus.UP)
    assert member.election.role is Role.LEADER
    member.taken()
    return member


def votes(lines: list[str]) -> list[str]:
    return [line for line in lines if line.startswith("VOTE")]


def test_no_vote_in_the_term_a_member_starts_in() -> None:
    started_in_5 = {0: block_with(0, (Event.TERM, OTHER, 5))}
    member = Machine(blocks=dict(started_in_5))
    member.receive(REQUEST, 5, 1)
    assert votes(member.taken()) == []
    member.receive(REQUEST, 6, 1)
    assert votes(member.taken()) == ["VOTE 6 to 1"]


def test_a_leader_whose_server_ended_does_not_vote_in_its_own_term() -> None:
    member = led(Machine())
    member.server(ServerStatus.DOWN)
    member.receive(REQUEST, 1, 2)
    assert votes(member.taken()) == []


def test_a_term_is_on_disk_before_a_message_carries_it() -> None:
    member = Machine()
    member.advance(0.301)
    assert member.taken() == ["BEGIN 0", "TERM 1", "REQUEST_VOTE 1 to 1", "REQUEST_VOTE 1 to 2"]


def test_no_message_of_a_term_is_sent_while_its_write_is_in_progress() -> None:
    member = Machine()
    member.slow_disk = True
    member.receive(REQUEST, 3, 1)
    member.receive(RESIGNATION, 3, 2)
    member.advance(30)
    assert member.taken() == ["BEGIN 0"]
    member.write()
    assert member.taken() == ["TERM 3", "VOTE 3 to 1"]


def test_a_voter_with_a_slow_disk_waits_for_its_candidate() -> None:
    member = Machine()
    member.slow_disk = True
    member.receive(REQUEST, 9, 1)
    member.slow_disk = False
    member.now += 3
    member.write()
    member.advance(0.2)
    assert member.taken() == ["BEGIN 0", "TERM 9", "VOTE 9 to 1"]


def test_a_slow_disk_does_not_delay_a_leaders_heartbeats() -> None:
    member = Machine()
    member.advance(0.301)
    member.slow_disk = True
    member.receive(VOTE, 1, 1)
    member.taken()
    member.advance(0.55)
    assert [line for line in member.taken() if line.endswith("to 1")] == ["HEARTBEAT 1 to 1"] * 5
    assert member.started == []
    member.write()
    assert "start server 1" in member.taken()


def test_a_member_reads_the_blocks_before_it_campaigns() -> None:
    member = Machine()
    member.blocks[1] = block_with(1, (Event.TERM, OTHER, 41))
    member.advance(0.301)
    assert "TERM 42" in member.taken()


def test_a_heartbeat_during_a_block_read_keeps_the_member_a_follower() -> None:
    member = Machine()
    member.slow_reads = True
    member.advance(0.301)
    member.receive(HEARTBEAT, 0, 1)
    member.perform(member.election.blocks_read(dict(member.blocks), member.now))
    assert member.election.role is Role.FOLLOWER
    assert member.taken() == ["BEGIN 0"]


def test_a_returning_member_defers_to_a_leader_whose_heartbeats_it_receives() -> None:
    member = Machine()
    member.advance(0.301)
    member.blocks[1] = block_with(1, (Event.ELECT, OTHER, 1))
    member.election._voter.term, term = 4, member.election.term
    member.taken()
    for _ in range(30):
        member.receive(HEARTBEAT, term, 1)
        member.advance(0.1)
    requests = [line for line in member.taken() if line.startswith("REQUEST_VOTE")]
    assert requests == []
    assert member.election.role is Role.FOLLOWER
    member.receive(RESIGNATION, term, 1)
    member.advance(0.4)
    assert "TERM 5" in member.taken()


def test_an_isolated_candidate_repeats_its_request_with_growing_delays() -> None:
    member = Machine()
    member.advance(30)
    requests = [line for line in member.taken() if line == "REQUEST_VOTE 1 to 1"]
    assert member.election.term == 1
    assert 5 <= len(requests) <= 12
    member.receive(REQUEST, 1, 2)
    member.advance(6)
    assert member.election.term == 2
    member = Machine()
    member.advance(3)
    member.blocks[1] = block_with(1, (Event.BEGIN, OTHER, 1))
    member.advance(5.1)
    assert member.election.term == 2, "a member that started in term 1 gives no vote in it"


def test_isolated_members_that_see_each_others_terms_on_the_disk_slow_down() -> None:
    member = Machine()
    for _ in range(600):
        member.advance(0.05)
        member.blocks[1] = block_with(1, (Event.TERM, OTHER, member.election.term + 1))
    requests = [line for line in member.taken() if line.endswith("to 1")]
    assert member.election.term == 2 * len(requests)
    assert 5 <= len(requests) <= 12


def test_a_candidate_votes_for_a_rival_whose_request_came_first() -> None:
    member = Machine()
    member.slow_disk = True
    member.advance(0.301)
    member.receive(REQUEST, 1, 2)
    member.write()
    assert votes(member.taken()) == ["VOTE 1 to 2"]


def test_a_leader_and_its_follower_decline_vote_requests_of_a_higher_term() -> None:
    follower = Machine()
    follower.receive(HEARTBEAT, 1, 1)
    follower.receive(REQUEST, 9, 2)
    assert follower.election.term == 1
    leader = led(Machine())
    leader.receive(REQUEST, 9, 2)
    assert leader.election.role is Role.LEADER
    leader = led(Machine())
    leader.receive(HEARTBEAT, 9, 2)
    assert leader.election.role is Role.FOLLOWER
    follower = Machine()
    follower.receive(HEARTBEAT, 1, 1)
    follower.advance(1.1)
    follower.receive(REQUEST, 9, 2)
    assert votes(follower.taken()) == ["VOTE 9 to 2"]


def test_a_leader_that_cannot_read_the_blocks_accepts_vote_requests_and_then_stops() -> None:
    leader = led(Machine())
    leader.slow_reads = True
    leader.advance(3.1)
    leader.receive(REQUEST, 9, 2)
    assert leader.election.term == 9
    leader = led(Machine(heartbeat_timeout=2.0))
    leader.slow_reads = True
    leader.advance(STOP_TIMEOUT)
    assert "stop server" not in leader.taken()  # a short heartbeat timeout leaves time for a path failover
    leader.advance(1.2)
    assert "stop server" in leader.taken()


@without("show_life_without_leader")
def test_a_leader_whose_server_does_not_stop_lets_others_lead() -> None:
    """The server waits for a device that hangs; heartbeats would keep the other members from campaigning."""
    leader = led(Machine(heartbeat_timeout=2.0))
    leader.advance(7.0)  # until it has recorded the end of earlier leases
    leader.slow_disk = True
    leader.server(ServerStatus.STOPPING)
    leader.advance(STOP_TIMEOUT - 0.2)
    assert "HEARTBEAT 1 to 1" in leader.taken()
    leader.advance(0.5)
    assert "RESIGNATION 1 to 1" in leader.taken()
    leader.advance(60.0)
    assert (leader.election.role, leader.taken()) == (Role.FOLLOWER, [])
    leader.slow_disk = False
    leader.server(ServerStatus.DOWN)
    assert leader.taken() == ["STOP 1"]


def test_a_leader_whose_election_cannot_be_recorded_lets_others_lead() -> None:
    """The device hangs from the election on, so there is no server that could stop."""
    leader = Machine(heartbeat_timeout=2.0)
    leader.advance(0.301)
    leader.slow_reads = leader.slow_disk = True
    leader.receive(VOTE, 1, 1)
    leader.advance(STOP_TIMEOUT + 0.2)
    leader.taken()
    leader.advance(60.0)
    assert (leader.election.role, leader.taken()) == (Role.FOLLOWER, [])
    leader.slow_disk = False
    leader.write()
    assert leader.taken() == ["ELECT 1", "STOP 1"]


def test_a_leader_has_time_to_record_its_election_each_time() -> None:
    """The time spent waiting for the last server does not count."""
    leader = led(Machine(blocks={slot: mounted_in(slot) for slot in (1, 2)}))
    leader.server(ServerStatus.STOPPING)
    leader.advance(1.0)
    leader.server(ServerStatus.DOWN)
    leader.advance(STOP_TIMEOUT)
    assert leader.election.role is Role.CANDIDATE
    leader.slow_disk = True
    leader.receive(VOTE, leader.election.term, 1)
    leader.advance(STOP_TIMEOUT - 1.0)
    assert leader.election.role is Role.LEADER


def test_a_leader_stops_when_the_blocks_show_a_later_one() -> None:
    leader = led(Machine())
    leader.blocks[2] = block_with(2, (Event.ELECT, OTHER, 2))
    leader.advance(1.2)
    assert "stop server" in leader.taken()


def test_a_fatal_error_stops_the_server_first() -> None:
    member = Machine()
    member.advance(0.301)
    member.receive(VOTE, 1, 1)
    member.slow_disk = True
    member.server(ServerStatus.UP)
    member.taken()
    member.fail_write(final=True)
    assert member.taken() == ["stop server"]
    assert isinstance(member.left, str)
    assert "Input/output error" in member.left
    assert member.election.deadline == float("inf")
    member.receive(REQUEST, 9, 1)
    assert member.taken() == []


def test_a_leader_whose_device_hangs_resigns_without_waiting_for_its_server() -> None:
    leader = led(Machine())
    assert leader.election.storage_blocked(9.9, leader.now) == []
    leader.perform(leader.election.storage_blocked(10.1, leader.now))
    assert leader.taken() == ["RESIGNATION 1 to 1", "RESIGNATION 1 to 2", "stop server"]


def test_a_leader_withdraws_its_request_for_relief_when_the_fault_ends() -> None:
    leader = led(Machine())
    for seconds, is_wanted in ((3.9, False), (4.1, True), (100.0, True), (0.0, False)):
        leader.perform(leader.election.storage_faulty(seconds, leader.now))
        assert leader.election.mark.wants_relief == is_wanted
    assert "stop server" not in leader.taken()


def test_a_member_that_led_with_faulty_storage_campaigns_after_the_others() -> None:
    leader = led(Machine())
    leader.perform(leader.election.storage_faulty(5.0, leader.now))
    leader.perform(leader.election.hand_over(1, leader.now))
    leader.perform(leader.election.server_changed(ServerStatus.DOWN, leader.now))
    assert leader.election.deadline >= leader.now + 0.75


def test_no_vote_is_sent_before_the_failed_update_of_its_term_is_repeated() -> None:
    member = Machine()
    member.taken()
    member.slow_disk = True
    member.receive(REQUEST, 1, 1)
    for _ in range(30):
        member.fail_write()
        member.advance(0.11)
    assert (member.taken(), len(member.reports)) == ([], 1)
    member.write()
    assert member.taken() == ["TERM 1", "VOTE 1 to 1"]


def test_a_failed_election_record_is_followed_by_stop_and_not_repeated() -> None:
    member = Machine()
    member.advance(0.301)
    member.slow_disk = True
    member.receive(VOTE, 1, 1)
    member.taken()
    member.fail_write()
    member.slow_disk = False
    member.advance(0.11)
    assert member.taken() == ["RESIGNATION 1 to 1", "RESIGNATION 1 to 2", "STOP 1"]


@pytest.mark.parametrize("by_mark", [False, True])
def test_a_member_fenced_in_the_meantime_does_not_retry_its_update(by_mark: bool) -> None:
    leader = led(Machine())
    leader.slow_disk = True
    leader.server(ServerStatus.DOWN)
    leader.fail_write()
    marked = block_with(1).updated(Event.BEGIN, OTHER, 1, 0, Mark(OTHER, fenced=frozenset({RID})))
    leader.blocks[1] = marked if by_mark else block_with(1, (Event.FENCE, OTHER, 2))
    leader.advance(5.0)
    assert (leader.pending, leader.left) == (None, "the quorum blocks show that this node was fenced")


def test_a_member_that_leaves_gives_up_on_a_block_that_it_cannot_write() -> None:
    member = Machine()
    member.slow_disk = True
    member.perform(member.election.leave(member.now))
    while member.left is False:
        member.fail_write()
        member.advance(0.11)
    assert 5.0 < member.now < 5.3
    assert member.left == "Input/output error while recording END of term 0"


def test_a_rival_of_the_same_term_does_not_silence_a_leader() -> None:
    leader = Machine(present=(0, 1))
    leader.advance(0.301)
    leader.receive(HEARTBEAT, 1, 1)
    leader.taken()
    leader.advance(0.35)
    assert leader.taken() == ["HEARTBEAT 1 to 1"] * 3


def test_a_losing_candidate_follows_the_winner_and_keeps_its_vote() -> None:
    member = Machine()
    member.advance(0.301)
    member.taken()
    member.receive(HEARTBEAT, 1, 2)
    assert member.election.role is Role.FOLLOWER
    assert member.election.status.vote_for == 0
    member.receive(REQUEST, 1, 1)
    assert votes(member.taken()) == []
    member.receive(RESIGNATION, 1, 2)
    assert member.election.deadline - member.now < 0.35


@pytest.mark.parametrize("term", [2**64 - 1, 2**33])
def test_an_absurd_term_is_refused(term: int) -> None:
    member = Machine()
    for kind in MessageType:
        member.receive(kind, term, 1)
    assert member.election.term == 0
    assert member.taken() == ["BEGIN 0"]
    assert member.counters["quorum_recv_invalid"] == 4


def test_a_message_that_names_our_own_slot_is_refused() -> None:
    member = Machine()
    member.receive(REQUEST, 1, 0)
    member.receive(HEARTBEAT, 7, 0)
    assert member.election.term == 0
    assert member.counters["quorum_recv_invalid"] == 2


def test_heartbeat_timeouts_are_jittered() -> None:
    deadlines = set()
    for jitter in (0, HEARTBEAT_JITTER_MS - 1):
        member = Machine(random=FixedRandom(jitter))
        member.receive(HEARTBEAT, 1, 1)
        deadlines.add(round(member.election.status.timeout, 3))
    assert deadlines == {10.0, 10.149}


def test_leaving_while_the_server_stops_waits_and_records_stop() -> None:
    member = led(Machine())
    member.receive(HEARTBEAT, 3, 2)
    member.server(ServerStatus.STOPPING)
    member.taken()
    member.perform(member.election.leave(member.now))
    member.server(ServerStatus.DOWN)
    assert member.taken() == ["STOP 1", "END 3"]


def test_a_member_backs_off_after_its_server_failed() -> None:
    member = Machine(blocks={slot: mounted_in(slot) for slot in (1, 2)})
    for delay in (0.8, 1.3, 2.3, 4.3, 5.3, 5.3):
        member.advance(6)
        term = member.election.term
        member.receive(VOTE, term, 1)
        member.server(ServerStatus.DOWN)
        assert member.election.role is Role.FOLLOWER
        assert member.election.status.timeout - member.now == pytest.approx(delay)
    # the back-off also applies to the heartbeat timeout
    member.receive(HEARTBEAT, term + 1, 1)
    assert member.election.status.timeout - member.now == pytest.approx(10 + 5)
    # after a server that fails later, the other members only get a head start
    member.advance(16)
    member.receive(VOTE, member.election.term, 1)
    member.server(ServerStatus.UP)
    member.advance(6)
    member.server(ServerStatus.DOWN)
    assert member.election.deadline - member.now == pytest.approx(0.8)


def test_the_overwritten_leader_of_our_slot_is_remembered_until_it_is_fenced() -> None:
    died = {0: block_with(0, (Event.ELECT, OTHER, 5))}
    member = Machine(present=(0,), blocks=dict(died))
    member.advance(0.31)

    def named() -> tuple[int, int]:
        own = member.blocks[0]
        assert own is not None
        assert own.leader is not None
        return own.leader.rid, own.leader.term

    assert member.started[-1] == (6, True, None)
    assert named() == (OTHER, 6)
    member.taken()
    member.server(ServerStatus.DOWN)
    assert member.taken() == []
    assert "not fenced" in member.reports[-1]
    assert named() == (OTHER, 6)
    member.advance(0.9)
    assert member.started[-1] == (7, True, None)
    assert named() == (OTHER, 7)
    member.taken()
    # the earlier leader is fenced, so the block may name our mount
    member.server(ServerStatus.FENCED)
    assert member.taken() == ["ELECT 7", "continue server"]
    assert named() == (RID, 7)
    member.server(ServerStatus.UP)
    member.server(ServerStatus.DOWN)
    assert member.taken()[:3] == ["FENCE 7", "STOP 7"]


def test_a_member_does_not_wait_for_the_previous_node_in_its_own_slot() -> None:
    for slot, waits in ((0, False), (1, True)):
        died = {slot: block_with(slot, (Event.ELECT, OTHER, 5), (Event.FENCE, OTHER, 5))}
        member = Machine(blocks=died)
        assert (member.election.deadline > 9) is waits
    stale = {
        1: block_with(1, (Event.ELECT, OTHER, 5), (Event.FENCE, OTHER, 5)),
        2: block_with(2, (Event.ELECT, OTHER, 7), (Event.FENCE, OTHER, 7), (Event.STOP, OTHER, 7)),
    }
    assert Machine(blocks=dict(stale)).election.deadline < 0.5


def test_the_agent_stops_if_its_slot_is_taken() -> None:
    member = led(Machine())
    own = member.blocks[0]
    assert own is not None
    member.blocks[0] = own.updated(Event.BEGIN, OTHER, 1, 0)
    member.advance(1.2)
    assert "stop server" in member.taken()
    assert isinstance(member.left, str)
    assert "two nodes are using the same slot" in member.left


def test_forced_unmount_sends_and_writes_nothing() -> None:
    member = led(Machine())
    member.perform(member.election.abandon(member.now))
    assert member.taken() == ["stop server"]
    member.server(ServerStatus.DOWN)
    member.receive(REQUEST, 9, 1)
    member.advance(30)
    assert member.taken() == []


def test_a_higher_term_while_elect_is_written_never_starts_a_server() -> None:
    member = Machine()
    member.advance(0.301)
    member.slow_disk = True
    member.receive(VOTE, 1, 1)
    member.receive(HEARTBEAT, 2, 2)
    member.taken()
    for _ in range(3):
        member.write()
    assert member.taken() == ["ELECT 1", "TERM 2", "STOP 1"]
    assert member.started == []


def test_delays_of_heartbeats_are_counted_in_whole_seconds() -> None:
    """Gaps of the recorded status: 3.25, 1.1 and 5.2 seconds (spec 02 §9.2, §9.4)."""
    member = Machine()
    for gap in (0.0, 3.25, 1.1, 5.2):
        member.advance(gap)
        member.receive(HEARTBEAT, 6, 2)
    assert {late: delay.occurrences for late, delay in member.election.status.delays.items()} == {1: 1, 3: 1, 5: 1}
    assert "longest quorum heartbeat recv delay of 5 sec" in member.reports[-1]
    member.receive(HEARTBEAT, 7, 2)
    assert member.rid == RID


def test_an_agent_that_cannot_read_its_own_block_does_not_begin() -> None:
    machine = Machine(blocks={0: None})
    assert machine.taken() == []
    assert isinstance(machine.left, str)
    assert "this node's block in quorum slot 0" in machine.left


@without("show_life_without_leader")
def test_a_member_that_cannot_reach_the_server_writes_its_block_again() -> None:
    member = Machine()
    member.receive(HEARTBEAT, 3, 1)
    member.taken()
    for _ in range(2):
        member.perform(member.election.report_unreachable_server(member.now))
    assert member.taken() == ["TERM 3", "TERM 3"]
    member.advance(1.1)
    member.perform(member.election.report_unreachable_server(member.now))
    assert member.taken() == [], "the lease of the leader has expired"


@pytest.mark.parametrize(
    ("present", "writers", "resigns"),
    [((0, 1, 2), (1, 2), True), ((0, 1, 2), (1,), False), ((0, 1), (1,), False), (range(5), (1, 4), False)],
)
def test_a_leader_resigns_if_a_live_majority_cannot_reach_its_server(
    present: tuple[int, ...], writers: tuple[int, ...], resigns: bool
) -> None:
    member = Machine(present=tuple(present))
    member.advance(0.301)
    for slot in present[1:]:
        member.receive(VOTE, member.election.term, slot)
    member.server(ServerStatus.UP)

    def watch(seconds: int, slots: tuple[int, ...]) -> list[str]:
        member.taken()
        for _ in range(seconds):
            for slot in slots:
                block = member.blocks[slot]
                assert block is not None
                member.blocks[slot] = block.updated(Event.TERM, OTHER, member.election.term, 0)
            member.advance(1.0)
        return [line for line in member.taken() if "server" in line]

    assert watch(4, writers) == watch(1, ()) == watch(4, writers) == [], "elections write blocks, too"
    assert watch(1, ()) == []
    assert watch(8, writers) == (["stop server"] if resigns else [])


def test_a_leader_that_is_elected_again_starts_with_no_unreachable_members() -> None:
    """The leader resigned, as two members could not connect; one write of each for the next election is harmless."""
    member = Machine()

    def lead() -> None:
        member.advance(6.0)
        for slot in (1, 2):
            member.receive(VOTE, member.election.term, slot)
        member.server(ServerStatus.UP)

    def watch() -> list[str]:
        member.taken()
        for slot in (1, 2):
            block = member.blocks[slot]
            assert block is not None
            member.blocks[slot] = block.updated(Event.TERM, OTHER, 1, 0)
        member.advance(1.01)
        return member.taken()

    lead()
    assert any("stop server" in watch() for _ in range(100))
    member.server(ServerStatus.DOWN)
    lead()
    assert member.election.role is Role.LEADER
    assert "stop server" not in watch()


def mounted_in(slot: int) -> QuorumBlock:
    rid = OTHER + slot
    return block_with(slot).updated(Event.BEGIN, rid, 0, 0, Mark(rid, MemberFeature.HAND_OVER, frozenset(), False))


@pytest.mark.parametrize(
    ("write_fails", "voter", "wins"),
    [(False, 1, True), (False, 3, False), (True, 1, False)],
    ids=["two of three", "a vote from outside the roster", "two of the four that the next read shows"],
)
def test_a_member_that_mounts_during_a_candidacy_does_not_complete_a_majority(
    write_fails: bool, voter: int, wins: bool
) -> None:
    member = Machine(present=(0, 1, 2, 3), blocks={slot: mounted_in(slot) for slot in (1, 2)})
    member.receive(HEARTBEAT, 1, 2)
    member.receive(RESIGNATION, 1, 2)
    member.slow_disk = True
    member.advance(0.301)
    member.blocks[3] = mounted_in(3)
    if write_fails:
        member.fail_write()
        member.advance(0.11)
    member.write()
    assert "REQUEST_VOTE 2 to 3" in member.taken()
    member.receive(VOTE, 2, voter)
    assert (member.election.role is Role.LEADER) == wins
