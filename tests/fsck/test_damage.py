"""Tests that a check reports each kind of damage, and nothing else."""

import pytest

from scoutfs.format.logs import LogTrees
from scoutfs.fsck.kinds import Kind, Severity
from tests import kernel_images
from tests.budget import budget, soak
from tests.fsck.corruption import LARGE, SMALL, Corruption, blocks_below
from tests.fsck.damage import DAMAGE

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", [*kernel_images.VOLUMES, SMALL])
def test_a_kernel_module_volume_is_clean(name):
    report = Corruption(name).check().report
    assert [finding.text for finding in report.findings() if finding.kind.severity is Severity.ERROR] == []


@pytest.mark.parametrize("name", DAMAGE)
def test_damage_is_reported(name):
    damage = DAMAGE[name]
    volume = Corruption(damage.volume)
    damage.do(volume)
    report = volume.check().report
    found = {kind.code: kind.severity for kind in report.counts}
    texts = "\n".join(finding.text for finding in report.findings())
    assert {code for code, severity in found.items() if severity is Severity.ERROR} == damage.errors, texts
    assert damage.notes <= set(found)


@soak
@pytest.mark.parametrize("name", ["multi3-M2_killed", "multi3-final", *budget([], ["rich-v1"])])
def test_consequences_of_a_damaged_block_are_not_reported(name):
    c = Corruption(name)
    roots = [
        c.super.mounted_clients,
        c.super.fs_root,
        *(LogTrees.parse(stored.value).item_root for stored in c.items(c.super.logs_root).values()),
    ]
    blocks = [blkno for root in roots for blkno in blocks_below(c, root)]
    for blkno in blocks[:: 1 + len(blocks) // budget(4, len(blocks))]:
        before = c.block(blkno)
        c.change_block(blkno, lambda data: data.__setitem__(4000, data[4000] ^ 1), sealed=False)
        report = c.check().report
        findings = [f.text for f in report.findings() if f.kind.severity is Severity.ERROR]
        assert len(findings) == 1, findings
        assert f"block {blkno}" in findings[0]
        assert blkno != c.super.mounted_clients.ref.blkno or Kind.LOG_ABANDONED not in report.counts
        c.meta.write(blkno * LARGE, before)


def test_every_kind_of_damage_has_a_test():
    tested = set().union(*(damage.errors for damage in DAMAGE.values()))
    others = {"block-unreadable", "data-unaccounted", "intent-log-damaged"}
    assert {kind.code for kind in Kind if kind.severity is Severity.ERROR} - tested == others
