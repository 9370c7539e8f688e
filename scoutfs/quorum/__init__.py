"""The quorum: how the nodes of a volume elect the one that runs the server (spec 02, spec 07 §10).

The superblock lists up to 15 *quorum slots*, each with a network address.  A node that occupies one is a *member*.
Members communicate in two ways.  They send UDP datagrams, much as in Raft.  And each records its progress in its own
*quorum block* on the metadata device, which all of them can read.  A block holds the latest record of six events: BEGIN
and END of the member, its TERM, and ELECT, FENCE and STOP of its server.

Here is one election.  Slot 0 leads term 7 and sends a HEARTBEAT every 100 ms, until its host dies.  Slots 1 and 2 are
followers.

1. After a second of silence, both keep rewriting their blocks, to show a leader that cannot reach them that they are
   alive.  After 10 s by default, the heartbeat timeout of slot 1 expires (`Campaign.timer`).  Random jitter makes it
   unlikely that slot 2 times out at the same moment.
2. Slot 1 reads all quorum blocks, and chooses a term above every recorded one: 8 (`Campaign.blocks_read`).
3. It becomes a candidate, votes for itself, and records TERM 8 (`Voter.become_candidate`).  Until that write is
   durable it is *holding*: it sends nothing, and queues what it receives.
4. It sends REQUEST_VOTE 8 to the other slots (`Campaign.term_is_durable`).  Had a rival's request for term 8 arrived
   during the write, it would have withdrawn instead, and given its vote to the rival.
5. Slot 2 has had no heartbeat for over a second; otherwise it would decline.  It adopts the term, records TERM 8, holds
   likewise, and then answers with its only VOTE in that term (`Voter.receive`).
6. Two of three votes are a majority (`Campaign.lead_if_elected`).  Slot 1 starts sending heartbeats and records ELECT 8
   (`Leadership.begin`).  After a split vote, it would have returned to step 2 about 300 ms later.  A candidate that
   hears nothing at all is probably isolated, so it keeps its term and repeats the request with a back-off.
7. Once ELECT is durable, it starts its server (`Leadership.elect_is_durable`).  Clients find the server by this record.
8. The server reads all blocks.  Slot 0 shows ELECT 7 but no STOP, so its server may still be running.  The new server
   has that node fenced before it touches the filesystem (`scoutfs.server.fencing.earlier_leaders`).
9. The server is up, and slot 1 records FENCE 8, which tells later leaders that all earlier ones have stopped or been
   fenced (`Leadership.settle`).

A leader reads all blocks once a second, and steps down if it finds a later leader (`Leadership.polled`).  It records
STOP when its server is down.  If it still leads at that point, as at an unmount, it also sends a RESIGNATION, so that
the others campaign without waiting for the heartbeat timeout.

The danger is split brain.  Unlike in Raft, a deposed leader needs no majority to do harm: it can write to the shared
devices.  So votes only choose who should serve, and with two slots a member even elects itself.  Safety comes from
steps 7 and 8.  Every server writes ELECT before it reads the other blocks, so of any two, at least one sees the other.
It then fences an earlier leader, or gives up before one of the same or a later term
(docs/internals/design.md#elections).

Two things here are called a lease.  The `LeaderLease` is the short time after a heartbeat in which members decline vote
requests (step 5).  The others are the leases that a server grants to nodes, without which they may not use the devices.
A new server must outwait those of its predecessor.  So that this wait overlaps with the heartbeat timeout, followers
record a *doubt* late in step 1, which keeps the old server from extending them (docs/internals/design.md#doubts).

The package maintains these invariants:

* A term is durable before any message carries it, and a member's term never decreases.
* In each term, a slot either requests votes or sends at most one.  Votes are not stored, so a member abstains in the
  term in which it starts.
* ELECT is durable before the server starts, and STOP is written only after it is down.
* A block names its leader until that leader has stopped, been fenced or is proven dead, even if the slot is reused.

The state machine is pure: it takes an event and the time, and returns actions.  `make simulate` runs it under random
faults.  To follow the steps above, read `campaign`, `voter` and `leadership`.  The modules:

    election             entry point of the state machine, with a table of what each role does on each event
    campaign             a member without a leader: steps 1, 2, 4 and 6
    voter                role, term and vote, and the messages that change them: steps 3 and 5
    leadership           a leader's heartbeats, polls and server: steps 6, 7 and 9
    actions, outbox      what the state machine asks its caller to do
    own_block            pending updates of our quorum block
    led_server           state of our server
    timeouts             intervals, jitter and back-off
    candidacy            ballots, and the choice of a term
    leaders              who leads according to the blocks, and who must be fenced
    liveness             the last heartbeat, and members that cannot reach our server
    roster               the members that have neither left nor been fenced, of which a majority is enough
    tiebreak             signs of life on disk, for a member that could elect itself
    suspicion            doubts, which let a silent leader's leases expire during the heartbeat timeout
    relief               how a leader with faulty storage finds a member whose storage works
    preference           how our members take the lead from the kernel module

    agent                the socket, disk and clock around the state machine
    blocks               reading and writing a quorum block
    senders              filter for datagrams that their sender's block does not back
    key_guard, key_rules
                         authentication with a shared key
    leader_check         a server's check for a later leader, on which its leases depend

    slots, changes       validation of the slots, and changes to them in a running cluster
    status, status_parser
                         the file `quorum/status`
    overview             summary of the quorum blocks, for the tools
"""
