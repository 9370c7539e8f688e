"""Comparison of `scoutfs status` and `scoutfs metrics` on one host with what the nemesis has done."""

import json
import re
from typing import Any

from tests.mounted.cluster import STATUS_TIMEOUT
from tests.mounted.hosts import Hosts


def untruths_when_healthy(hosts: Hosts, observer: int, leader: int) -> list[str]:
    """Return what the observer says wrongly about a cluster in which all hosts work."""
    status, metrics = _ask(hosts, observer)
    slots = hosts.slots()
    is_redundant = len(slots) > 1
    expected = {
        "state": "fine" if is_redundant else "degraded",
        "leader": slots[leader],
        "missing": [],
        "rids": [hosts.mounts[nr].rid for nr in sorted(slots, key=slots.__getitem__)],
        "scoutfs_status": 0 if is_redundant else 1,
        "scoutfs_quorum_members": len(slots),
        "scoutfs_mount_usable": 1,
        "scoutfs_mount_leader": int(observer == leader),
    }
    return _differences(expected, status, metrics)


def untruths_without(hosts: Hosts, observer: int, lost: int) -> list[str]:
    """Return what the observer says wrongly about a cluster in which one member has long been silent."""
    status, metrics = _ask(hosts, observer)
    slots = hosts.slots()
    slot = slots[lost]
    expected = {"is fine": False, "missing": [slot], "scoutfs_quorum_members": len(slots) - 1, "leader is lost": False}
    is_leader = (status["leader"] or {}).get("slot") == slot and status["leader"]["confirmed"]
    is_fine = status["state"] == "fine" or metrics.get("scoutfs_status") == 0
    return _differences(expected, status, metrics | {"is fine": is_fine, "leader is lost": is_leader})


def intent_log_records(hosts: Hosts) -> dict[str, int]:
    """Return, by rid, the number of records that the present node of each host has written."""
    records = {}
    for mount in hosts.mounts.values():
        commits = json.loads(mount.read("metrics")).get("commits") or {}
        records[mount.rid] = commits.get("intent_log_records", 0)
    return records


def _ask(hosts: Hosts, observer: int) -> tuple[dict[str, Any], dict[str, float]]:
    directory = str(hosts.mounts[observer].directory)
    status = json.loads(hosts.scoutfs(observer, "status", "--json", *STATUS_TIMEOUT, directory).stdout)
    metrics = hosts.scoutfs(observer, "metrics", *STATUS_TIMEOUT, directory).stdout
    samples = re.findall(r"^(\w+)(?:\{.*\})? (\S+)$", metrics, re.MULTILINE)
    return status, {name: float(value) for name, value in samples}


def _differences(expected: dict[str, Any], status: dict[str, Any], metrics: dict[str, Any]) -> list[str]:
    found = metrics | {
        "state": status["state"],
        "leader": (status["leader"] or {}).get("slot"),
        "missing": [slot["slot"] for slot in status["slots"] if slot["missing"]],
        "rids": [slot["rid"] for slot in status["slots"]],
    }
    wrong = [f"{name}: {found.get(name)}, not {value}" for name, value in expected.items() if found.get(name) != value]
    return wrong and wrong + [problem["text"] for problem in status["problems"]]
