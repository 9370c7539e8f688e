"""Liveness queries on the metadata device, which reach a node without the network (spec 07 §2.6).  Functions block."""

import contextlib
import time
from collections.abc import Collection

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.twins import build_question, question_offset
from scoutfs.storage.device import Device

ANSWER_TIMEOUT = 5.0
"""Seconds to wait for the answer to a liveness query."""

_POLL = 0.1


def ask(meta: Device, rids: Collection[int]) -> dict[int, bool]:
    """Ask nodes whether they are alive, until one answers.  Raises ScoutfsError if the device cannot be read.

    Return {rid: True if it has answered} for the nodes whose question could be written.
    """
    answers: dict[int, bool] = {}
    waiting = set(rids)
    while waiting and not any(answers.values()):
        # Nodes that share a block take turns, or each question would overwrite the other before its node has seen it.
        turn = {question_offset(rid): rid for rid in sorted(waiting)}.values()
        waiting -= set(turn)
        answers |= _ask_together(meta, turn)
    return answers


def is_asked(meta: Device, rid: int) -> bool:
    """Return True if a question for a node is waiting for its answer.  Raises ScoutfsError."""
    return _read(meta, rid) == build_question(rid)


def answer(meta: Device, rid: int) -> None:
    """Answer the question for a node.  Raises ScoutfsError."""
    meta.write(question_offset(rid), build_question(rid, is_answered=True))


def _ask_together(meta: Device, rids: Collection[int]) -> dict[int, bool]:
    answers: dict[int, bool] = {}
    deadline = time.monotonic() + ANSWER_TIMEOUT
    while time.monotonic() < deadline:
        for rid in rids:
            found = _read(meta, rid)
            if rid in answers and found == build_question(rid, is_answered=True):
                return answers | {rid: True}
            # Write the question, and write it again if the question of another host has overwritten the block.
            with contextlib.suppress(ScoutfsError):
                if found != build_question(rid):
                    meta.write(question_offset(rid), build_question(rid))
                answers[rid] = False
        time.sleep(_POLL)
    return answers


def _read(meta: Device, rid: int) -> bytes:
    return meta.read(question_offset(rid), SMALL_BLOCK_SIZE)
