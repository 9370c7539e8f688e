"""The agent's use of shared keys: key IDs in its mark, and authenticated datagrams (spec 07 §7.2, §7.4)."""

import logging
from dataclasses import replace

from scoutfs.counters import Counters
from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import QuorumBlock
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.datagrams import DatagramVerdict, MemberRun, Sealer
from scoutfs.log import Log
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.preference import module_members


class KeyGuard:
    """Datagram authentication for the agent in `slot`.  Without keys, marks and datagrams pass through unchanged."""

    def __init__(self, keys: CurrentKeys, slot: int, log: Log, counters: Counters) -> None:
        self._keys = keys
        self._slot = slot
        self._log = log
        self._counters = counters
        self._sealer = Sealer()
        self._blocks: Blocks = {}
        self._marked_ids = self.ids
        self._logged: set[int] = set()  # slots for which an authentication failure has been logged
        self._strays: frozenset[int] = frozenset()  # slots that run the kernel module, which cannot use our key

    @property
    def ids(self) -> tuple[int, ...]:
        """IDs of the current keys."""
        return self._keys.ring.ids

    @property
    def is_mark_outdated(self) -> bool:
        """True if the keys have changed since the last call of `marked`."""
        return self._marked_ids != self.ids

    def marked(self, mark: Mark) -> Mark:
        """Return the election's mark with our key IDs, and their source, added."""
        self._marked_ids = self.ids
        if self._keys.follows_volume:
            mark = replace(mark, features=mark.features | MemberFeature.VOLUME_KEY)
        return replace(mark, key_ids=self._marked_ids) if self._marked_ids else mark

    def learn(self, blocks: Blocks) -> None:
        """Update the `MemberRun` of each member from freshly read blocks.

        Every datagram must identify the current run of its receiver's member process.
        """
        self._blocks = blocks
        self._sealer.runs |= {slot: MemberRun.of(block) for slot, block in blocks.items() if block is not None}
        strays = module_members(blocks) if self.ids else frozenset()
        for slot in sorted(strays - self._strays):
            text = f"slot {slot} runs the kernel module, which cannot join a cluster with a key"
            risk = "it may elect itself when the leader is lost, and then nodes with a key are refused"
            self._log(logging.WARNING, f"{text}: unmount that node; {risk}")
        self._strays = strays

    def begun(self, own: QuorumBlock) -> dict[int, Message]:
        """Take our own `MemberRun` from our BEGIN record.  Return {slot: message} to announce it to the other members.

        Without the announcement, we would reject the leader's heartbeats as stale until it next read the blocks.
        """
        self._sealer.own = MemberRun.of(own)
        return {
            slot: Message(0, MessageType.VOTE, self._slot)
            for slot, block in self._blocks.items()
            if slot != self._slot and block and block.may_be_running and self.ids and self._keys.can_talk_to(block)
        }

    def sealed(self, to: int, message: bytes) -> bytes:
        """Return the datagram, authenticated if we have keys, that carries an encoded message to slot `to`."""
        return self._sealer.seal(self._keys.ring, to, message) if self.ids else message

    def admits(self, message: Message, datagram: bytes) -> bool:
        """Return True if the datagram is authentic and fresh, so that its message may be passed to the election.

        The caller must check the source address first.  Otherwise a copy sent from elsewhere could arrive first, and
        the real datagram would be rejected as a replay.
        """
        if not self.ids:
            return True
        verdict = self._sealer.check(self._keys.ring, message.sender, datagram)
        if verdict is DatagramVerdict.FRESH or self._keys.admits_plaintext:
            return message.term > 0  # announcements from `begun` have term 0
        self._counters.add("quorum_recv_invalid")
        if verdict is DatagramVerdict.FORGED and message.sender not in self._logged:
            self._logged.add(message.sender)
            text = f"message from slot {message.sender} failed authentication"
            self._log(logging.WARNING, f"{text}: dropped (further ones are not logged)")
        return False
